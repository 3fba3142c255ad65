# One task on each rank, 30 % of each neuron's weights trained; counts the steps in which the gradients conflict.
# Command:   dopt fit -c recipes/papers/measures/conflicts.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/loss about 0.65, val/conflicts 0.46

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
    init_args: {save_dir: runs, name: measures_conflicts}
  strategy:
    class_path: lightning_dopt.ReplicaStrategy
    init_args:
      plan:
        class_path: lightning_dopt.Plan
        init_args:
          syncs:
            - class_path: lightning_dopt.Sync
              init_args: {what: gradients}
          corrections:
            - class_path: lightning_dopt.NeuronMask
              init_args: {ratio: 0.3}
model:
  class_path: lightning_dopt.recipes.papers.measures.conflicts.TwoTasks
data:
  class_path: lightning_dopt.recipes.papers.digits.Digits
