# A detector of digits on a canvas, trained with YOLOv9's auxiliary branch.
# Command:   dopt fit -c recipes/papers/learning/auxiliary_branch.yaml
# Needs:     pip install scikit-learn timm
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  under 1 min for both processes together (one run)
# Expected:  val/accuracy about 0.87 after 200 steps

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
    init_args: {save_dir: runs, name: learning_auxiliary_branch}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.learning.auxiliary_branch.Detector
  init_args: {auxiliary: branch}
data:
  class_path: lightning_dopt.recipes.papers.learning.auxiliary_branch.Canvases
