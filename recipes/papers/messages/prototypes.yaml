# A prototypical network on five digits; `dopt recipes run messages/prototypes` lets clients add five more.
# Command:   dopt fit -c recipes/papers/messages/prototypes.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/accuracy about 0.99

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 100
  val_check_interval: 50
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: messages_prototypes}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.prototypes.Prototypical
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 64}
