# Fine-tune a model of transformers to classify your texts or pairs of texts, whole or with LoRA.
# Command:   dopt fit -c llm/classify --model.name distilbert/distilbert-base-uncased --data.path reviews.csv
# Machines:  put `dopt host --` before the command on one machine, and `dopt join INVITATION --` on the others
# Stopped:   the same command continues the run
# New run:   add --name NAME, and give `dopt host` and `dopt join` a new --dir
# Export:    dopt export runs/llm_classify my_model; after a hosted run: dopt export dopt_run my_model
# Hardware:  all GPUs of the machine, or its CPU
# Expected:  val/loss falls, and val/acc and val/f1 rise

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  strategy: slow_link
  num_sanity_val_steps: -1  # one whole validation before training; 0 skips it
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_classify}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/llm_classify/checkpoints, every_n_train_steps: 500}
model:
  class_path: lightning_dopt.recipes.llm.classify.TextClassifier
  init_args:
    name: distilbert/distilbert-base-uncased
    lora: 0  # such as 8: trains and sends adapters and the head only
    bf16: null  # mixed precision on GPUs that support bfloat16
    default_epochs: 3  # unless the trainer has max_epochs or max_steps
data:
  class_path: lightning_dopt.recipes.llm.classify.LabeledTexts
  init_args:
    path: reviews.csv  # a file or a folder
    batch_size: 16
