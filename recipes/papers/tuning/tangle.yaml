# TangleNAS on digits: the widths of three layers, searched by two ranks.
# Command:   dopt fit -c recipes/papers/tuning/tangle.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.38, and the width 12 in all three layers

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 300
  check_val_every_n_epoch: null
  val_check_interval: 150
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tuning_tangle}
  strategy:
    class_path: lightning_dopt.SparkleStrategy
    init_args: {lower: gt, auxiliary: gt, upper: gt}
model:
  class_path: lightning_dopt.recipes.papers.tuning.tangle.Supernet
data:
  class_path: lightning_dopt.recipes.papers.tuning.tangle.TwoSets
