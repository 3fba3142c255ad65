# CommFormer: five agents learn a graph and a temporal gate from their team's reward.
# Command:   dopt fit -c recipes/papers/messages/commformer.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/reward about 1.00, val/messages about 0.51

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
    init_args: {save_dir: runs, name: messages_commformer}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.commformer.CommFormer
  init_args: {price: 0.001}
data:
  class_path: lightning_dopt.recipes.papers.messages.games.Episodes
  init_args: {batch_size: 64}
