# Gossip that overlaps with computation, on digits with different classes on each rank (Dirichlet 0.1).
# Command:   dopt fit -c recipes/vision/gossip_dirichlet.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 1 min (one run)
# Expected:  val/acc about 0.944, comm/bytes 244 MB
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 12
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_gossip_dirichlet}
  strategy:
    class_path: lightning_dopt.GossipStrategy
    init_args:
      topology: {class_path: lightning_dopt.RandomPairs}
      order: awc
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: tiny, num_classes: 10, in_chans: 1, lr: 2.0e-3}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: digits, batch_size: 32, image_size: 32, partition: dirichlet, alpha: 0.1}
