# One of nine classic optimizers inside DiLoCo.
# Command:   dopt fit -c recipes/papers/objectives/optimizers.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.16

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 100
  val_check_interval: 50
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: objectives_optimizers}
  strategy:
    class_path: lightning_dopt.DiLoCoStrategy
    init_args: {sync_every: 10, outer_momentum: 0.5}
model:
  class_path: lightning_dopt.recipes.papers.objectives.optimizers.Classification
  init_args: {optimizer: nadam}
data:
  class_path: lightning_dopt.recipes.papers.objectives.optimizers.Pictures
