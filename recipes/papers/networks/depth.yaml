# 100 normalized layers without skip connections, with orthogonal weights and shaped activations.
# Command:   dopt fit -c recipes/papers/networks/depth.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.60, val/accuracy 0.89, gradients/slope -0.006

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 60
  val_check_interval: 30
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: networks_depth}
  callbacks:
    - class_path: lightning_dopt.callbacks.GradientReport
      init_args: {every_n_steps: 30}
  strategy:
    class_path: lightning_dopt.LocalSGDStrategy
    init_args: {sync_every: 10}
model:
  class_path: lightning_dopt.recipes.papers.networks.depth.DeepClassifier
  init_args: {depth: 100, exponent: 1.0}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32}
