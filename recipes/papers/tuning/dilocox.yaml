# DiLoCoX on digits, with the rule of its paper for the rank and the length of rounds.
# Command:   dopt fit -c recipes/papers/tuning/dilocox.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.16, val/accuracy 0.96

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
    init_args: {save_dir: runs, name: tuning_dilocox}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.plans.dilocox
        init_args:
          sync_every: 20
          rank: 16
          window: 5
          outer_momentum: 0.3
          rule: paper
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.01, optimizer: adam}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32}
