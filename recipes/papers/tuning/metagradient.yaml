# DiLoCo on digits with one outer learning rate per round, rounded from `dopt recipes run tuning/metagradient`.
# Command:   dopt fit -c recipes/papers/tuning/metagradient.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.38, val/accuracy 0.92

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 40
  check_val_every_n_epoch: null
  val_check_interval: 20
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: tuning_metagradient}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.Plan
        init_args:
          syncs:
            - class_path: lightning_dopt.Sync
              init_args:
                when: {class_path: lightning_dopt.Every, init_args: {n: 4}}
                outer:
                  class_path: lightning_dopt.recipes.papers.tuning.metagradient.Scheduled
                  init_args: {rates: [2.7, 2.7, 1.9, 2.1, 2.1, 2.9, 2.4, 1.0, 1.8, 0.9]}
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.3, optimizer: sgd}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32}
