# Fine-tune LoRA adapters with differential privacy: neither the messages nor the model reveal much about one example.
# Command:   dopt fit -c llm/private --model.name HuggingFaceTB/SmolLM2-135M-Instruct --data.path chats.jsonl
#            (needs the extras finetune and privacy)
# Machines:  use a cluster (docs/guides/clusters.md), since a hosted run refuses differential privacy;
#            each machine may have its own --data.path
# Budget:    the noise is chosen so that the steps of the run spend max_epsilon; delta must be below 1 / examples
# Export:    dopt export runs/llm_private/checkpoints/last.ckpt my_model
# Hardware:  all GPUs of the machine, or its CPU, on which the example chats take some minutes
# Expected:  privacy/epsilon ends just below 8. With few examples, val/loss falls far less than without noise

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  strategy: slow_link
  num_sanity_val_steps: 0
  log_every_n_steps: 4
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_private}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/llm_private/checkpoints, every_n_train_steps: 16}
    - class_path: lightning_dopt.callbacks.DifferentialPrivacy
      init_args:
        noise_multiplier: null
        max_epsilon: 8.0
        delta: 1.0e-5
        max_grad_norm: 0.1  # nearly every example's gradient is clipped, which suits Adam
        at_once: 1
        private_validation: true
model:
  class_path: lightning_dopt.recipes.llm.finetune.CausalLM
  init_args:
    name: HuggingFaceTB/SmolLM2-135M-Instruct
    lora: 1  # a low rank, since every trained weight gets noise
    lr: 0.015  # high, since Adam divides each step by the size of the noise
    default_steps: 48  # unless the trainer has max_epochs or max_steps
data:
  class_path: lightning_dopt.recipes.llm.finetune.TextData
  init_args:
    path: null  # a file or a folder; null takes the example chats of the package
    batch_size: 64  # the upper limit of a randomly drawn batch; with thousands of examples, take 256 or more
