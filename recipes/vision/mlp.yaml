# The smallest task, to try a method by its name: `--trainer.strategy NAME` takes those of `dopt list`.
# Command:   dopt fit -c recipes/vision/mlp.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together (one run)
# Expected:  val/accuracy about 0.97

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 600
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_mlp}
  strategy: ddp
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {optimizer: sgd, lr: 0.3}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
