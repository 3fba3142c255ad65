# CR-Net of the published 7B shape: 1704.1 M parameters (dense 6738.4 M).
# Command:   dopt fit -c recipes/llm/crnet_7b.yaml
# Hardware:  8 GPUs, 8 processes
# Data:      C4 in data/, tokenized with a vocabulary of 32,000
# Wall clock: no timing exists, since this file has not been run
# Expected:  val/loss 2.619, if the published perplexity 13.72 after 80,000 steps is met
# Rank 512 is the paper's.
# The learning rate and the weight decay are CoLA's, since we do not know CR-Net's.

seed_everything: 0
trainer:
  accelerator: gpu
  devices: 8
  precision: bf16-mixed
  max_steps: 150000
  accumulate_grad_batches: 8
  gradient_clip_val: 0.5
  val_check_interval: 8000
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_crnet_7b}
  strategy: ddp
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args:
        rank: 512
        blocks: layers
        init: random
        factor_lr: 0.25
        method: {class_path: lightning_dopt.lowrank.CRNet, init_args: {recompute: inverse}}
model:
  class_path: lightning_dopt.recipes.llm.Llama
  init_args: {n_layer: 32, n_head: 32, n_embd: 4096, hidden: 11008, lr: 0.001, warmup_steps: 15000}
data:
  class_path: lightning_dopt.recipes.llm.TokenFiles
  init_args: {train: data/c4_train.bin, val: data/c4_val.bin, context: 256, batch_size: 8}
