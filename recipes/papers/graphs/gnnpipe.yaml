# GNNPipe: 16 layers in two stages, on the graph of digits; `--model.init_args.split nodes` splits the graph instead.
# Command:   dopt fit -c recipes/papers/graphs/gnnpipe.yaml
# Needs:     pip install torch_geometric scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 0.93 after 60 steps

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
    init_args: {save_dir: runs, name: graphs_gnnpipe}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args: {evaluate: local}
model:
  class_path: lightning_dopt.recipes.papers.graphs.gnnpipe.GNNPipe
  init_args:
    lr: 0.01
    chunks: 4
    net:
      class_path: lightning_dopt.recipes.papers.graphs.splits.GCNII
      init_args: {features: 64, classes: 10, layers: 16}
data:
  class_path: lightning_dopt.recipes.papers.graphs.data.DigitGraph
