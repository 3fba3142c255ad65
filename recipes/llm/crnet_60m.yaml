# CR-Net of the published 60M shape: 42.5 M parameters (dense 58.1 M).
# Command:   dopt fit -c recipes/llm/crnet_60m.yaml
# Hardware:  8 GPUs, 8 processes
# Data:      C4 in data/, tokenized with a vocabulary of 32,000
# Wall clock: no timing exists, since this file has not been run
# Expected:  val/loss 3.489, if the published perplexity 32.76 is met
# Rank 96 is our choice: the largest multiple of 32 that gives no more parameters than CoLA has.
# The learning rate and the weight decay are CoLA's, since we do not know CR-Net's.

seed_everything: 0
trainer:
  accelerator: gpu
  devices: 8
  precision: bf16-mixed
  max_steps: 10000
  accumulate_grad_batches: 1
  gradient_clip_val: 0.5
  val_check_interval: 1000
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_crnet_60m}
  strategy: ddp
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args:
        rank: 96
        blocks: layers
        init: random
        factor_lr: 0.25
        method: {class_path: lightning_dopt.lowrank.CRNet, init_args: {recompute: none}}
model:
  class_path: lightning_dopt.recipes.llm.Llama
  init_args: {n_layer: 8, n_head: 8, n_embd: 512, hidden: 1376, lr: 0.006, warmup_steps: 1000}
data:
  class_path: lightning_dopt.recipes.llm.TokenFiles
  init_args: {train: data/c4_train.bin, val: data/c4_val.bin, context: 256, batch_size: 64}
