# G-Designer: a graph autoencoder connects five digit classifiers, one of which lies.
# Command:   dopt fit -c recipes/papers/agents/g_designer.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 0.5 min for both processes together, after the start (one run)
# Expected:  val/accuracy about 0.91

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 200
  val_check_interval: 100
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: agents_g_designer}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.agents.g_designer.Designer
data:
  class_path: lightning_dopt.recipes.papers.agents.g_designer.Tasks
