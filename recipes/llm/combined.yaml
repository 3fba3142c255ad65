# Gossip, compression, local updates and low rank in one run.
# Command:   dopt fit -c recipes/llm/combined.yaml
# Hardware:  CPU, 4 processes of 1 thread each, on two busy cores
# Wall clock: about 4.5 min (one run)
# Expected:  val/loss about 2.13, comm/bytes 18 MB
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 4
  max_steps: 240
  val_check_interval: 80
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_combined}
  strategy:
    class_path: lightning_dopt.GossipStrategy
    init_args:
      codec: {class_path: lightning_dopt.compress.Rounded}
      sync_every: 4
      outer_step: true
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args: {rank: 0.25, method: diagonal, init: random}
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 128, context: 64, lr: 3e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 8, max_bytes: 4000000, val_fraction: 0.006}
