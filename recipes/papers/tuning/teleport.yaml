# Teleportation before the first step, then local SGD on digits.
# Command:   dopt fit -c recipes/papers/tuning/teleport.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.32, val/accuracy 0.94

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 100
  check_val_every_n_epoch: null
  val_check_interval: 50
  log_every_n_steps: 10
  callbacks:
    - class_path: lightning_dopt.callbacks.Teleport
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tuning_teleport}
  strategy:
    class_path: lightning_dopt.LocalSGDStrategy
    init_args: {sync_every: 10}
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.3, optimizer: sgd}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
