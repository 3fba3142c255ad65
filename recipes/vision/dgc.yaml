# Deep Gradient Compression: one per cent of each gradient, after a warm-up; SGD without momentum (needs jsonargparse 4.41).
# Command:   dopt fit -c recipes/vision/dgc.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: 2.2 min (one run)
# Expected:  val/acc about 0.958, comm/bytes 17.8 MB (of which 11 in the warm-up)
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 12
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_dgc}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.plans.dgc
        init_args:
          ratio: 0.01
          momentum: 0.9
          warmup: [0.25, 0.0625]
          warmup_steps: 22
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: tiny, num_classes: 10, in_chans: 1, lr: 0.05, optimizer: sgd, momentum: 0.0, weight_decay: 1.0e-4}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: digits, batch_size: 32, image_size: 32}
