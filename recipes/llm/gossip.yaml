# Gossip over the one-peer exponential graph; with 2 workers every round is the mean of both. gossip_int8.yaml has four.
# Command:   dopt fit -c recipes/llm/gossip.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on a machine of 2 cores that others used as well
# Wall clock: about 2 min (one run)
# Expected:  val/loss about 1.73, comm/bytes 5.7 GB
#            comm/bytes leaves out the start and the means of the model for validations; comm/total_bytes has all

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 450
  val_check_interval: 90
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_gossip}
  strategy:
    class_path: lightning_dopt.GossipStrategy
    init_args:
      topology: {class_path: lightning_dopt.OnePeerExponential}
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 256, context: 64, lr: 1.5e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 8, max_bytes: 4000000, val_fraction: 0.006}
