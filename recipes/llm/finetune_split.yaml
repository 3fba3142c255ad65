# Fine-tune a language model that fits on no single machine: each loads only its own layers.
# Command:   dopt host --machines 2 -- dopt fit -c llm/finetune_split --model.name MODEL --data.path chats.jsonl
#            dopt join INVITATION -- dopt fit -c llm/finetune_split --model.name MODEL --data.path chats.jsonl
#            (in a clone also: dopt fit -c recipes/llm/finetune_split.yaml)
# Data:      all machines need the same
# Stopped:   the same commands continue the run; --name NAME starts another one
# Export:    on the host, dopt export dopt_run my_model; on a single machine: dopt export runs/llm_finetune_split my_model
# Hardware:  all GPUs of each machine, or its CPU
# Expected:  val/loss falls as with llm/finetune on one machine

seed_everything: 0
ckpt_path: last
trainer:
  accelerator: auto
  devices: auto
  strategy:
    class_path: lightning_dopt.PipelineStrategy
    init_args:
      schedule: eager_1f1b
      num_microbatches: 4  # at most the batch size; with more, the machines wait less
      activation_link: &forward
        class_path: lightning_dopt.pipeline.Direct
        init_args: {codec: {class_path: lightning_dopt.Int8}}
      gradient_link:
        class_path: lightning_dopt.pipeline.Direct
        init_args: {codec: {class_path: lightning_dopt.Int4}}
      evaluation_link: *forward  # null validates exactly, with more bytes
  num_sanity_val_steps: -1  # one whole validation before training; 0 skips it
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_finetune_split}
  callbacks:
    - class_path: lightning_dopt.recipes.last_checkpoint.LastCheckpoint
      init_args: {dirpath: runs/llm_finetune_split/checkpoints, every_n_train_steps: 500}
model:
  class_path: lightning_dopt.recipes.llm.finetune.CausalLM
  init_args:
    name: HuggingFaceTB/SmolLM2-135M-Instruct
    split: true
    memory_gb: null  # of each device of this machine; null plans with all that is free
    lora: 8  # 0 trains all weights
    samples: 0
    default_epochs: 3  # unless the trainer has max_epochs or max_steps
data:
  class_path: lightning_dopt.recipes.llm.finetune.TextData
  init_args:
    path: null  # a file or a folder; null takes the example chats of the package
    batch_size: 4
