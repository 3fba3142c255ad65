# A network with binary weights and activations (ReSTE), trained with 8-bit gradients.
# Command:   dopt fit -c recipes/papers/networks/binary.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.20, val/accuracy 0.94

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
    init_args: {save_dir: runs, name: networks_binary}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.networks.binary.BinaryClassifier
  init_args: {power: 3.0}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32}
