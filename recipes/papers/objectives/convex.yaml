# An input convex gradient network fits the gradient of a convex function.
# Command:   dopt fit -c recipes/papers/objectives/convex.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.0004

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 200
  val_check_interval: 100
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: objectives_convex}
  strategy:
    class_path: lightning_dopt.GossipStrategy
model:
  class_path: lightning_dopt.recipes.papers.objectives.convex.GradientNetwork
data:
  class_path: lightning_dopt.recipes.papers.objectives.convex.Square
