# lo-fi from scratch: no message until one average at the end; meant for fine-tuning (pretrained: true).
# Command:   dopt fit -c recipes/vision/lo_fi.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on a machine of 2 cores that others used as well
# Wall clock: about 1.5 min (one run)
# Expected:  val/acc about 0.953 of the mean of both workers, comm/bytes 0 before the end
#            comm/bytes leaves out the start and the means of the model for validations; comm/total_bytes has all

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
