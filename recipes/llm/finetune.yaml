# Fine-tune a causal language model on your texts or chats, whole or with LoRA.
# Command:   dopt fit -c llm/finetune --model.name HuggingFaceTB/SmolLM2-135M-Instruct --data.path chats.jsonl
#            (in a clone also: dopt fit -c recipes/llm/finetune.yaml)
# Machines:  put `dopt host --` before the command on one machine, and `dopt join INVITATION --` on the others
# Stopped:   the same command continues the run
# New run:   add --name NAME, and give `dopt host` and `dopt join` a new --dir
# Export:    dopt export runs/llm_finetune my_model; after a hosted run: dopt export dopt_run my_model
# Hardware:  all GPUs of the machine, or its CPU, on which the example chats take some minutes
# Expected:  val/loss falls, and the samples at the end answer in the style of the data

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
    init_args: {save_dir: runs, name: llm_finetune}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/llm_finetune/checkpoints, every_n_train_steps: 500}
model:
  class_path: lightning_dopt.recipes.llm.finetune.CausalLM
  init_args:
    name: HuggingFaceTB/SmolLM2-135M-Instruct
    lora: 0  # such as 8: trains and sends adapters only
    bf16: null  # mixed precision on GPUs that support bfloat16
    default_epochs: 3  # unless the trainer has max_epochs or max_steps
data:
  class_path: lightning_dopt.recipes.llm.finetune.TextData
  init_args:
    path: null  # a file or a folder; null takes the example chats of the package
    batch_size: 4
    packing: false  # true puts several short chats into each row of a batch
