# An energy GNN hands a label along a chain of 8 nodes; `dopt recipes run graphs/hogwild` lets nodes update without waiting.
# Command:   dopt fit -c recipes/papers/graphs/hogwild.yaml
# Needs:     pip install torch_geometric scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 1.0 after 60 steps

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
    init_args: {save_dir: runs, name: graphs_hogwild}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.graphs.module.NodeClassifier
  init_args:
    lr: 0.03
    net:
      class_path: lightning_dopt.recipes.papers.graphs.energy.EnergyGNN
      init_args: {features: 2, classes: 2}
data:
  class_path: lightning_dopt.recipes.papers.graphs.data.Chains
  init_args: {length: 8, copies: 2}
