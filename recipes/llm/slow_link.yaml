# The first choice for a slow link: it sends weight changes in a few bits, and adapts its rounds to the link.
# Command:   dopt fit -c recipes/llm/slow_link.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 1 min
# Expected:  val/loss falls below 2; it depends on the rounds, which adapt to the link and the processor

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 400
  val_check_interval: 40
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_slow_link}
  strategy:
    class_path: lightning_dopt.SlowLinkStrategy
    init_args: {evaluate: anchor}  # validations and checkpoints send nothing
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 144, context: 64, lr: 3.0e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 8, max_bytes: 4000000, val_fraction: 0.006}
