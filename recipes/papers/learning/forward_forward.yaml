# Forward-Forward on scikit-learn's digits; each layer adds the goodness of the earlier ones to its own.
# Command:   dopt fit -c recipes/papers/learning/forward_forward.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 0.95 after 500 steps

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 500
  check_val_every_n_epoch: null
  val_check_interval: 100
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: learning_forward_forward}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.learning.forward_forward.ForwardForward
  init_args: {collaboration: before, threshold: 1, lr: 0.03}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
