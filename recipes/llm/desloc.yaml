# DES-LOC: parameters every 30 steps, first moments every 90, second moments every 180.
# Command:   dopt fit -c recipes/llm/desloc.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 4 min (one run)
# Expected:  val/loss about 1.99, comm/bytes 280 MB, of which 191 MB are parameters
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
    init_args: {save_dir: runs, name: llm_desloc}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.plans.desloc
        init_args:
          sync_every: 30
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 256, context: 64, lr: 1.5e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 8, max_bytes: 4000000, val_fraction: 0.006}
