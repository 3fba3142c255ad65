# Gradient tracking with variance reduction over noisy links, on digits.
# Command:   dopt fit -c recipes/papers/corrections/tracking.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.18, val/accuracy 0.97

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 200
  check_val_every_n_epoch: null
  val_check_interval: 100
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: corrections_tracking}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.plans.robust_tracking
        init_args:
          codec: {class_path: lightning_dopt.compress.GaussianNoise, init_args: {sigma: 0.003}}
          gain: 0.5
          variance_reduction: 0.5
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.3, optimizer: sgd}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
