# DiffCP: a diffusion transformer restores a sender's features from a few numbers.
# Command:   dopt fit -c recipes/papers/messages/diffcp_diffusion.yaml
# Needs:     pip install diffusers scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/diffusion about 0.21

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
    init_args: {save_dir: runs, name: messages_diffcp_diffusion}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.diffcp.DiffCP
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32}
