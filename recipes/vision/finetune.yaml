# Fine-tune a pretrained timm model on your images, in one subfolder for each class.
# Command:   dopt fit -c vision/finetune --model.name resnet18.a1_in1k --data.path photos
# Machines:  put `dopt host --` before the command on one machine, and `dopt join INVITATION --` on the others
# Stopped:   the same command continues the run
# New run:   add --name NAME, and give `dopt host` and `dopt join` a new --dir
# Export:    dopt export runs/vision_finetune my_model; after a hosted run: dopt export dopt_run my_model
# Hardware:  all GPUs of the machine, or its CPU
# Expected:  val/loss falls and val/acc rises from epoch to epoch

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  num_sanity_val_steps: -1  # one whole validation before training; 0 skips it
  log_every_n_steps: 10
  strategy: slow_link
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: vision_finetune}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/vision_finetune/checkpoints, every_n_train_steps: 500, best: val/acc, best_mode: max}
model:
  class_path: lightning_dopt.recipes.vision.finetune.Finetune
  init_args:
    name: resnet18.a1_in1k
    image_size: null  # that of the pretrained model; 64 is affordable on a CPU
    lr: null  # 5.0e-4, for convolutional networks; transformers want 1.0e-4 or less
    bf16: null  # mixed precision on GPUs that support bfloat16
    channels_last: null  # on GPUs
    compile: false  # true pays off in long runs
    default_epochs: 5  # unless the trainer has max_epochs or max_steps
    freeze_statistics: null  # BatchNorm keeps its pretrained statistics if machines have different classes
data:
  class_path: lightning_dopt.recipes.vision.pictures.PictureFolder
  init_args:
    path: photos
    batch_size: 32
    val_fraction: 0.1
