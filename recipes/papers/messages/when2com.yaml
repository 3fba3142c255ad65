# When2com: agents with a damaged view ask others for features in four bits.
# Command:   dopt fit -c recipes/papers/messages/when2com.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/accuracy about 0.93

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
    init_args: {save_dir: runs, name: messages_when2com}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.messages.handshake.Perception
  init_args: {method: when2com, codec: {class_path: lightning_dopt.Int4}}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 16}
