# MARDPG: search and store of a generated shop learn to raise their total sales.
# Command:   dopt fit -c recipes/papers/messages/mardpg.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/sales about 1.08

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 500
  val_check_interval: 250
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: messages_mardpg}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.mardpg.Shop
data:
  class_path: lightning_dopt.recipes.papers.messages.games.Episodes
  init_args: {batch_size: 64}
