# One private pass of AC-SA on the smoothed hinge loss, in a simulation of the shuffle model.
# Command:   dopt fit -c recipes/papers/corrections/shuffle.yaml
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  less than 1 min for both processes together (one run)
# Expected:  val/loss about 0.35; the noise differs between runs

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 16
  check_val_every_n_epoch: null
  val_check_interval: 8
  log_every_n_steps: 4
  max_epochs: 1
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: corrections_shuffle}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.Plan
        init_args:
          syncs:
            - class_path: lightning_dopt.Sync
              init_args:
                what: gradients
                transport: all_reduce
                codec:
                  class_path: lightning_dopt.recipes.papers.corrections.shuffle.PrivateSum
                  init_args: {epsilon: 1.0, batch_size: 512, ranks: 2}
model:
  class_path: lightning_dopt.recipes.papers.corrections.shuffle.Linear
  init_args: {loss: smoothed, lr: 2.0, accelerated: true}
data:
  class_path: lightning_dopt.recipes.papers.corrections.shuffle.Users
  init_args: {batch_size: 512}
