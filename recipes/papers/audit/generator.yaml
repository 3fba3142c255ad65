# An autoencoder for digits; its decoder is the prior of `dopt recipes run audit/generator`.
# Command:   dopt fit -c recipes/papers/audit/generator.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss, the squared error of the reconstructed images, is logged; no value was recorded

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 300
  val_check_interval: 150
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: audit_generator}
  strategy:
    class_path: lightning_dopt.DiLoCoStrategy
    init_args: {sync_every: 10, outer_momentum: 0.5}
model:
  class_path: lightning_dopt.recipes.papers.audit.generator.Autoencoder
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
