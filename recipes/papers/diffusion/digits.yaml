# A diffusion transformer on scikit-learn's digits; `python -m lightning_dopt.recipes.papers.diffusion` samples from one on several ranks.
# Command:   dopt fit -c recipes/papers/diffusion/digits.yaml
# Needs:     pip install diffusers scikit-learn
# Hardware:  CPU, 2 processes of 1 thread each
# CPU time:  about 1.5 min for both processes together (one run)
# Expected:  val/loss about 0.29 after 1,000 steps

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 1200
  check_val_every_n_epoch: 20
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: diffusion_digits}
  strategy:
    class_path: lightning_dopt.CompressedDDPStrategy
model:
  class_path: lightning_dopt.recipes.papers.diffusion.DigitDiffusion
data:
  class_path: lightning_dopt.recipes.papers.diffusion.Digits
  init_args: {batch_size: 32}
