# A pipeline of two stages with Clapping-FU: a repeated batch sends only the change of its activations, in 4 bits.
# Command:   dopt fit -c recipes/llm/pipeline_clapping.yaml
# Hardware:  CPU, 2 processes of 1 thread each, on two busy cores
# Wall clock: about 4 min (one run)
# Expected:  val/loss about 2.14, comm/bytes of rank 0 359 MB, including four uncompressed validations
#            comm/bytes counts the messages of training; comm/total_bytes adds the start and the validations

seed_everything: 0
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 450
  val_check_interval: 90
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: llm_pipeline_clapping}
  strategy:
    class_path: lightning_dopt.PipelineStrategy
    init_args:
      network: ""  # ByteGPT is its own network
      num_microbatches: 4
      activation_link: &link
        class_path: lightning_dopt.pipeline.Clapping
        init_args: {variant: FU, probability: 0.5, codec: {class_path: lightning_dopt.Int4}}
      gradient_link: *link
model:
  class_path: lightning_dopt.recipes.llm.ByteGPT
  init_args: {n_layer: 4, n_head: 4, n_embd: 256, context: 64, lr: 1.5e-3, warmup_steps: 40, tie_weights: false}
data:
  class_path: lightning_dopt.recipes.llm.TextFolder
  init_args: {context: 64, batch_size: 16, max_bytes: 4000000, val_fraction: 0.006}
