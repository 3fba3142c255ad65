# Gradient descent on 8 digits, with the flow's sharpness and the Łojasiewicz exponent.
# Command:   dopt fit -c recipes/papers/measures/landscape.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.40, flow/sharpness 3.5, lojasiewicz/exponent 0.52

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 60
  val_check_interval: 30
  check_val_every_n_epoch: null
  log_every_n_steps: 1
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: measures_landscape}
  use_distributed_sampler: false  # the measures see the batch of rank 0, so it has all images
  callbacks:
    - class_path: lightning_dopt.callbacks.FlowSharpness
      init_args: {every_n_steps: 20}
    - class_path: lightning_dopt.callbacks.Lojasiewicz
      init_args: {every_n_steps: 2}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.measures.landscape.Parity
  init_args: {lr: 0.3}
data:
  class_path: lightning_dopt.recipes.papers.measures.landscape.Parities
  init_args: {samples: 8}
