# CR-Net of the published 130M shape: 92.2 M parameters (dense 134.1 M).
# Command:   dopt fit -c recipes/llm/crnet_130m.yaml
# Hardware:  8 GPUs, 8 processes
# Data:      C4 in data/, tokenized with a vocabulary of 32,000
# Wall clock: no timing exists, since this file has not been run
# Expected:  val/loss 3.191, if the published perplexity 24.31 is met
# Rank 224 is our choice: the largest multiple of 32 that gives no more parameters than CoLA has.
# The learning rate and the weight decay are CoLA's, since we do not know CR-Net's.

seed_everything: 0
trainer:
  accelerator: gpu
  devices: 8
  precision: bf16-mixed
  max_steps: 20000
  accumulate_grad_batches: 1
  gradient_clip_val: 0.5
  val_check_interval: 1000
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_crnet_130m}
  strategy: ddp
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args:
        rank: 224
        blocks: layers
        init: random
        factor_lr: 0.25
        method: {class_path: lightning_dopt.lowrank.CRNet, init_args: {recompute: none}}
model:
  class_path: lightning_dopt.recipes.llm.Llama
  init_args: {n_layer: 12, n_head: 12, n_embd: 768, hidden: 2048, lr: 0.003, warmup_steps: 2000}
data:
  class_path: lightning_dopt.recipes.llm.TokenFiles
  init_args: {train: data/c4_train.bin, val: data/c4_val.bin, context: 256, batch_size: 64}
