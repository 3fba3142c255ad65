# MACTAS: recurrent agents attend to each other's states; `--model.init_args.game reference` plays a game of mpe2.
# Command:   dopt fit -c recipes/papers/messages/mactas.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/return about 1.00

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
    init_args: {save_dir: runs, name: messages_mactas}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.mactas.Team
  init_args: {game: goal}
data:
  class_path: lightning_dopt.recipes.papers.messages.games.Episodes
  init_args: {batch_size: 32}
