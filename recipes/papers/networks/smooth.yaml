# Two stages, cut in front of a GELU; its inputs travel in 4 bits.
# Command:   dopt fit -c recipes/papers/networks/smooth.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.14, val/accuracy 0.96

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 150
  val_check_interval: 75
  check_val_every_n_epoch: null
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: networks_smooth}
  strategy:
    class_path: lightning_dopt.PipelineStrategy
    init_args:
      network: net
      split: [1]
      num_microbatches: 2
      activation_link:
        class_path: lightning_dopt.pipeline.Direct
        init_args: {codec: {class_path: lightning_dopt.Int4}}
model:
  class_path: lightning_dopt.recipes.papers.networks.smooth.SmoothClassifier
  init_args: {activation: gelu}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
