# ResNet-20 on CIFAR-10 with crops, flips and two decays, on eight ranks with different classes (Dirichlet 0.1).
# Command:   dopt compare -c recipes/vision/resnet20.yaml --data.download true --device cuda --method ddp gossip local_sgd
# Hardware:  one GPU for all simulated ranks; `dopt fit` trains it with eight processes
# Wall clock: not measured at this length
# Expected:  not measured at this length; the manual has a shortened run

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 8
  max_epochs: 300
  strategy: gossip
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_resnet20}
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: resnet20, in_chans: 3, optimizer: sgd, lr: 0.1, weight_decay: 1.0e-4, schedule: steps}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: cifar10, batch_size: 32, partition: dirichlet, alpha: 0.1, augment: true}
