# DRew hands a label across a ring of 20 nodes.
# Command:   dopt fit -c recipes/papers/graphs/drew.yaml
# Needs:     pip install torch_geometric scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 1.0 after 100 steps

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 100
  check_val_every_n_epoch: null
  val_check_interval: 20
  log_every_n_steps: 1
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: graphs_drew}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.graphs.module.NodeClassifier
  init_args:
    lr: 0.01
    net:
      class_path: lightning_dopt.recipes.papers.graphs.drew.DRew
      init_args: {features: 5, classes: 5, layers: 10, width: 16, nu: 1}
data:
  class_path: lightning_dopt.recipes.papers.graphs.data.Rings
  init_args: {size: 20, copies: 2}
