# Our variant of TIDE on the graph of digits; each rank has half of the 100 labels.
# Command:   dopt fit -c recipes/papers/graphs/tide.yaml
# Needs:     pip install torch_geometric scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 0.89 after 60 steps

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 60
  check_val_every_n_epoch: null
  val_check_interval: 20
  log_every_n_steps: 1
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: graphs_tide}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.graphs.module.NodeClassifier
  init_args:
    lr: 0.02
    net:
      class_path: lightning_dopt.recipes.papers.graphs.tide.TIDE
      init_args: {features: 64, classes: 10}
data:
  class_path: lightning_dopt.recipes.papers.graphs.data.DigitGraph
  init_args: {shares: 2}
