# CR-Net of the published 1B shape: 582.4 M parameters (dense 1339.1 M).
# Command:   dopt fit -c recipes/llm/crnet_1b.yaml
# Hardware:  8 GPUs, 8 processes
# Data:      C4 in data/, tokenized with a vocabulary of 32,000
# Wall clock: no timing exists, since this file has not been run
# Expected:  val/loss 2.723, if the published perplexity 15.22 is met
# Rank 448 gives the published 583 M parameters.
# The learning rate and the weight decay are CoLA's, since we do not know CR-Net's.

seed_everything: 0
trainer:
  accelerator: gpu
  devices: 8
  precision: bf16-mixed
  max_steps: 100000
  accumulate_grad_batches: 4
  gradient_clip_val: 0.5
  val_check_interval: 4000
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_crnet_1b}
  strategy: ddp
  callbacks:
    - class_path: lightning_dopt.callbacks.LowRank
      init_args:
        rank: 448
        blocks: layers
        init: random
        factor_lr: 0.25
        method: {class_path: lightning_dopt.lowrank.CRNet, init_args: {recompute: none}}
model:
  class_path: lightning_dopt.recipes.llm.Llama
  init_args: {n_layer: 24, n_head: 32, n_embd: 2048, hidden: 5461, lr: 0.002, warmup_steps: 10000}
data:
  class_path: lightning_dopt.recipes.llm.TokenFiles
  init_args: {train: data/c4_train.bin, val: data/c4_val.bin, context: 256, batch_size: 16}
