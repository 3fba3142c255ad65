# A deep linear generator with the Bures-Wasserstein loss, which is at least 3.5.
# Command:   dopt fit -c recipes/papers/objectives/bures.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 3.52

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
    init_args: {save_dir: runs, name: objectives_bures}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.objectives.bures.LinearGenerator
  init_args: {depth: 2}
data:
  class_path: lightning_dopt.recipes.papers.objectives.bures.Latents
