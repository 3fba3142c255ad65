# PowerSGD: gradients as two thin factors of rank 4, on scikit-learn's digits.
# Command:   dopt fit -c recipes/vision/compressed_ddp_powersgd.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 1.5 min (one run)
# Expected:  val/acc about 0.981, comm/bytes 18.7 MB
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 12
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_compressed_ddp_powersgd}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
    init_args:
      codec:
        class_path: lightning_dopt.ErrorFeedback
        init_args:
          codec: {class_path: lightning_dopt.LowRank, init_args: {rank: 4}}
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: tiny, num_classes: 10, in_chans: 1, lr: 2.0e-3}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: digits, batch_size: 32, image_size: 32}
