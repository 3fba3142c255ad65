# lo-fi from scratch: the ranks average only once, at the end. The method is meant for fine-tuning (pretrained: true).
# Command:   dopt fit -c recipes/vision/lo_fi.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 1.5 min (one run)
# Expected:  val/acc about 0.953 of the mean of both ranks, comm/bytes 0 before the end
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_epochs: 12
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_lo_fi}
  strategy:
    class_path: lightning_dopt.LoFiStrategy
model:
  class_path: lightning_dopt.recipes.vision.TimmClassifier
  init_args: {model_name: tiny, num_classes: 10, in_chans: 1, lr: 5.0e-4}
data:
  class_path: lightning_dopt.recipes.vision.ImageData
  init_args: {dataset: digits, batch_size: 32, image_size: 32}
