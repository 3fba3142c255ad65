# Data hyper-cleaning: weights of training samples, 30 % of which have wrong labels, chosen by held-out samples (SPARKLE).
# Command:   dopt fit -c recipes/papers/bilevel/cleaning.yaml
#            --trainer.devices=8 for eight ranks; --trainer.strategy.class_path=lightning_dopt.DSOBAStrategy for D-SOBA;
#            --data.init_args.dataset=mnist --data.init_args.root=FOLDER --model.init_args.pixels=784 --model.init_args.samples=NUMBER (an error names the right number)
#            for your own files
# Hardware:  CPU, 4 processes of 1 thread each, on two busy cores
# Wall clock: 2.3 min (one run)
# Expected:  val/acc about 0.956, val/auc 0.97 (weights of right labels above those of wrong ones), val/upper_loss 0.20

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 4
  max_steps: 400
  max_epochs: -1
  check_val_every_n_epoch: null
  val_check_interval: 40
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: bilevel_cleaning}
  strategy:
    class_path: lightning_dopt.SparkleStrategy
    init_args:
      topology: {class_path: lightning_dopt.Ring}
      lower: ed
      auxiliary: ed
      upper: ed
      theta: 0.3
model:
  class_path: lightning_dopt.recipes.papers.bilevel.HyperCleaning
  init_args: {lower_lr: 0.3, upper_lr: 100.0, decay: 0.002, pixels: 64, samples: 1007}
data:
  class_path: lightning_dopt.recipes.papers.bilevel.TwoLevelData
  init_args: {dataset: digits, held_out: 0.3, corruption: 0.3, batch_size: 16, partition: dirichlet, alpha: 0.3}
