# Two sites of two processes: mean gradients inside a site in every step, DiLoCo between the sites every 30 steps.
# Command:   dopt fit -c recipes/llm/two_sites.yaml
#            for two machines with 8 devices each, see docs/guides/add_to_project.md
# Hardware:  CPU, 4 processes of 1 thread each, on two busy cores
# Wall clock: not measured; a token should take about as long as in diloco.yaml, which runs for 2 min
# Expected:  not measured; val/loss near that of diloco.yaml after as many steps

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 4
  max_steps: 150
  val_check_interval: 50
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_two_sites}
  strategy:
    class_path: lightning_dopt.DiLoCoStrategy
    init_args:
      within: 2
      sync_every: 30
      outer_lr: 0.8
      outer_momentum: 0.3
      codec: {class_path: lightning_dopt.Int8}
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 256, context: 64, lr: 1.5e-3, warmup_steps: 40}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 4, max_bytes: 4000000, val_fraction: 0.006}
