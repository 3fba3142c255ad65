# The continual form of robust ADMM on digits, with one of two clients per round and noise on both links.
# Command:   dopt fit -c recipes/papers/corrections/admm.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.30, val/accuracy 0.93

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 300
  check_val_every_n_epoch: null
  val_check_interval: 150
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: corrections_admm}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.plans.robust_admm
        init_args:
          sync_every: 20
          rho: 0.01
          fraction: 0.5
          continual: true
          codec: {class_path: lightning_dopt.compress.GaussianNoise, init_args: {sigma: 0.01}}
          downlink: {class_path: lightning_dopt.compress.GaussianNoise, init_args: {sigma: 0.01}}
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.5, optimizer: sgd}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
