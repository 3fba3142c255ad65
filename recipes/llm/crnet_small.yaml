# CR-Net with DiLoCo: 8-bit messages of a smaller model, every 30 steps.
# Command:   dopt fit -c recipes/llm/crnet_small.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 9.5 min, of which 2.5 min are processor time (one run)
# Expected:  val/loss about 2.01, comm/bytes 25 MB (diloco.yaml, the dense model: 1.98, 48 MB)
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 450
  val_check_interval: 90
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_crnet_small}
  strategy:
    class_path: lightning_dopt.DiLoCoStrategy
    init_args:
      sync_every: 30
      outer_lr: 0.8
      outer_momentum: 0.3
      codec: {class_path: lightning_dopt.Int8}
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args: {rank: 0.25, blocks: blocks, init: random, factor_lr: 0.25}
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 256, context: 64, lr: 1.5e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 8, max_bytes: 4000000, val_fraction: 0.006}
