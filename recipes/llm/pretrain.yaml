# Pre-train the architecture of a causal language model from random weights, on your texts.
# Command:   dopt fit -c llm/pretrain --model.name HuggingFaceTB/SmolLM2-135M-Instruct --data.path texts --model.tokens 2B
# Machines:  put `dopt host --` before the command on one machine, and `dopt join INVITATION --` on the others
# Stopped:   the same command continues the run, also with more --model.tokens
# New run:   add --name NAME, and give `dopt host` and `dopt join` a new --dir
# Export:    dopt export runs/llm_pretrain my_model; after a hosted run: dopt export dopt_run my_model
# Hardware:  all GPUs of the machine; on a CPU add --model.layers 2 --model.width 128 --data.context 128 --model.tokens 1M
# Expected:  val/loss starts at log(vocabulary size), and drops again when the learning rate decays

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  strategy: slow_link
  gradient_clip_val: 1.0
  num_sanity_val_steps: -1  # one whole validation before training; 0 skips it
  check_val_every_n_epoch: null
  val_check_interval: 1000
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_pretrain}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/llm_pretrain/checkpoints, every_n_train_steps: 500}
model:
  class_path: lightning_dopt.recipes.llm.pretrain.Pretraining
  init_args:
    name: HuggingFaceTB/SmolLM2-135M-Instruct  # gives the configuration and the tokenizer
    pretrained: null  # true continues from its weights
    layers: null
    width: null
    bf16: null  # mixed precision on GPUs that support bfloat16
    tokens: null  # such as 2B, for each hosted machine or for a whole cluster; null means 20 for each parameter
data:
  class_path: lightning_dopt.recipes.llm.finetune.TextData
  init_args:
    path: texts  # a file or a folder
    batch_size: 8
    val_fraction: 0.02
