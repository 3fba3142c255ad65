# Fine-tune a pretrained timm model on your pictures, in one subfolder for each class, over a slow link.
# Command:   dopt fit -c vision/finetune --model.name resnet18.a1_in1k --data.path photos
# Hardware:  any CPU or GPU; two processes with --trainer.devices 2, two machines with --trainer.num_nodes 2
# Wall clock: depends on the pictures; for a run of a few min, see docs/finetune_vision.md
# Expected:  val/acc after each epoch, and runs/vision_finetune/checkpoints/last.ckpt, which the same command resumes

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  max_epochs: 5
  num_sanity_val_steps: 0
  log_every_n_steps: 10
  strategy: slow_link
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_finetune}
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args: {dirpath: runs/vision_finetune/checkpoints, save_last: true, enable_version_counter: false}
model:
  class_path: lightning_dopt.recipes.vision.finetune.Finetune
  init_args:
    name: resnet18.a1_in1k
    image_size: null  # that of the pretrained model; 64 is affordable on a CPU
    lr: 5.0e-4
data:
  class_path: lightning_dopt.recipes.vision.pictures.PictureFolder
  init_args:
    path: photos
    batch_size: 32
    val_fraction: 0.1
