# Gradient regularization on digits with 30 % random labels.
# Command:   dopt fit -c recipes/papers/corrections/regularization.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.52, val/accuracy 0.94

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 400
  check_val_every_n_epoch: null
  val_check_interval: 200
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: corrections_regularization}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.Plan
        init_args:
          syncs:
            - {class_path: lightning_dopt.Sync, init_args: {what: gradients}}
          corrections:
            - class_path: lightning_dopt.corrections.GradientRegularization
              init_args: {gamma: 0.5, eps: 0.5}
model:
  class_path: lightning_dopt.recipes.papers.digits.Classifier
  init_args: {lr: 0.5, optimizer: sgd}
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
  init_args: {batch_size: 32, wrong_labels: 0.3}
