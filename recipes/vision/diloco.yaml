# DiLoCo with 4-bit messages every 11 steps, on scikit-learn's digits.
# Command:   dopt fit -c recipes/vision/diloco.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 1.5 min (one run)
# Expected:  val/acc about 0.967, comm/bytes 2.9 MB
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 12
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_diloco}
  strategy:
    class_path: lightning_dopt.DiLoCoStrategy
    init_args:
      sync_every: 11
      outer_lr: 0.7
      outer_momentum: 0.5
      codec: {class_path: lightning_dopt.Int4}
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: tiny, num_classes: 10, in_chans: 1, lr: 2.0e-3}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: digits, batch_size: 32, image_size: 32}
