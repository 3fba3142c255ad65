# CACL: three independent agents learn one protocol by a contrastive loss.
# Command:   dopt fit -c recipes/papers/messages/cacl.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/reward about 0.78, val/cosine about 0.98

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 400
  val_check_interval: 200
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: messages_cacl}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.cacl.Guessers
  init_args: {protocol: contrastive}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 16}
