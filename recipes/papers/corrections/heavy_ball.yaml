# Heavy ball with step decay and large batches, on digits.
# Command:   dopt fit -c recipes/papers/corrections/heavy_ball.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.14, val/accuracy 0.97

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 100
  check_val_every_n_epoch: null
  val_check_interval: 50
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: corrections_heavy_ball}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.Plan
        init_args:
          syncs:
            - {class_path: lightning_dopt.Sync, init_args: {what: gradients}}
model:
  class_path: lightning_dopt.recipes.papers.corrections.heavy_ball.StagedClassifier
  init_args: {lr: 0.3, momentum: 0.9, stage: 50}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 240}
