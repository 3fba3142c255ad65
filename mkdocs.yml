site_name: lightning_dopt
site_description: Decentralized and communication-efficient training for PyTorch Lightning
docs_dir: docs
theme:
  name: material
  font: false  # the reader's own: no requests to other sites
  features:
    - navigation.tabs
    - navigation.top
    - navigation.footer
    - toc.follow
    - search.suggest
    - search.highlight
    - content.code.copy
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [site.css]
plugins:
  - search
  - redirects:
      redirect_maps:
        api.md: reference/api.md
        api_components.md: reference/api_components.md
        api_methods.md: reference/api_methods.md
        apply.md: components/apply.md
        asynchronous.md: methods/asynchronous.md
        bare_torch.md: components/bare_torch.md
        bilevel.md: methods/bilevel.md
        checkpoints.md: guides/checkpoints.md
        choosing.md: guides/choose.md
        codec.md: components/codec.md
        combine.md: components/combine.md
        coming_from.md: reference/coming_from.md
        command_line.md: reference/command_line.md
        compressor_speed.md: measurements/compressor_speed.md
        cookbook.md: components/index.md
        corrections.md: components/corrections.md
        custom_components.md: components/custom.md
        elastic.md: methods/failures.md
        emulated_links.md: guides/rehearse.md
        end_to_end.md: measurements/compression.md
        examples.md: reference/recipes.md
        export.md: guides/use_model.md
        failures.md: methods/failures.md
        federated.md: methods/federated.md
        finetune_llm.md: guides/finetune_llm.md
        finetune_vision.md: guides/finetune_vision.md
        forward_only.md: methods/forward_only.md
        gpu.md: guides/gpus.md
        guides/failures.md: methods/failures.md
        guides/launchers.md: guides/clusters.md
        guides/planner.md: guides/choose.md
        measurements/planner.md: reference/planner.md
        measurements/recipes.md: reference/recipes.md
        guides/trackers.md: guides/compare.md
        guides/two_machines.md: guides/clusters.md
        lightning.md: guides/add_to_project.md
        local_learning.md: methods/local_learning.md
        local_updates.md: methods/local_updates.md
        logging.md: guides/compare.md
        lowrank.md: methods/lowrank.md
        measurements/forward_only.md: methods/forward_only.md
        measurements/corrections.md: claims.md
        measurements/graphs.md: claims.md
        measurements/inference.md: claims.md
        measurements/measures.md: claims.md
        measurements/messages.md: claims.md
        measurements/other_learning.md: claims.md
        measurements/experts.md: claims.md
        measurements/failures.md: claims.md
        measurements/many_machines.md: guides/many_machines.md
        measurements/port.md: reference/port.md
        measurements/relay.md: guides/hosted_ranks.md
        measurements/shared_bucket.md: guides/shared_bucket.md
        measurements/finetuning.md: measurements/index.md
        measurements/large_models.md: reference/hosted.md
        measurements/comparisons.md: reference/recipes.md
        measurements/inputs.md: reference/files.md
        measurements/other_loops.md: guides/other_loops.md
        methods/graphs.md: reference/recipes.md
        methods/other_learning.md: reference/recipes.md
        merging.md: methods/local_updates.md
        methods/tuning.md: methods/corrections.md
        metrics.md: reference/metrics.md
        minmax.md: methods/minmax.md
        multinode.md: guides/clusters.md
        non_iid.md: methods/experiments.md
        notebooks.md: guides/add_to_project.md
        outer.md: components/outer.md
        pipeline.md: methods/pipeline.md
        privacy.md: guides/privacy.md
        private_training.md: guides/privacy.md
        refusals.md: reference/refusals.md
        report.md: guides/compare.md
        row_stochastic.md: methods/gossip.md
        sharded.md: methods/sharded.md
        signal.md: components/signal.md
        slow_links.md: measurements/slow_links.md
        topologies.md: reference/topologies.md
        topology.md: components/topology.md
        troubleshooting.md: guides/troubleshooting.md
        trust.md: reference/clusters.md
        tune.md: guides/choose.md
        two_sites.md: guides/clusters.md
        upgrading.md: guides/upgrading.md
        what.md: components/what.md
        when.md: components/when.md
        works_as_with_ddp.md: reference/works_as_with_ddp.md
  - mkdocs-jupyter: {include_source: true}
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_options: {warnings: false}
            docstring_section_style: list
            filters: public
            heading_level: 3
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            signature_crossrefs: false
            show_source: false
            show_bases: false
markdown_extensions:
  - attr_list
  - md_in_html
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
hooks:
  - docs/hooks.py
exclude_docs: |
  hooks.py
  /_data/
validation:
  anchors: warn
nav:
  - Using it:
      - Overview: index.md
      - Install: install.md
      - Tutorial: tutorial.md
      - Questions people ask: questions.md
      - The four methods:
          - Choose a method: guides/choose.md
          - Gossip: methods/gossip.md
          - Compressed gradients: methods/compression.md
          - Local updates: methods/local_updates.md
          - How slow_link works: methods/slow_link.md
          - Low-rank models: methods/lowrank.md
          - A second server: guides/second_server.md
          - Different data on each machine: guides/different_data.md
      - Your own code:
          - Add it to your project: guides/add_to_project.md
          - Your script in a hosted run: guides/hosted_scripts.md
          - Your own LightningCLI: guides/lightning_cli.md
          - Plain torch, Fabric and Hugging Face: guides/other_loops.md
      - Ready-made jobs:
          - Fine-tune a language model: guides/finetune_llm.md
          - Split a large model: guides/finetune_split.md
          - Pre-train a language model: guides/pretrain_llm.md
          - Classify texts: guides/classify_text.md
          - Fine-tune on images: guides/finetune_vision.md
      - Hosted runs:
          - Host and join a run: guides/host_and_join.md
          - More than two machines: guides/many_machines.md
          - Connecting machines: guides/connecting.md
          - Use a rented machine: guides/rented_machine.md
          - Keep a run for days: guides/long_runs.md
          - Rehearse on one computer: guides/rehearse.md
      - During and after a run:
          - Watch a run: guides/watch.md
          - Log and compare runs: guides/compare.md
          - Stop and resume: guides/checkpoints.md
          - Test and predict: guides/evaluate.md
          - Use the model: guides/use_model.md
      - Clusters and other set-ups:
          - Train on a cluster: guides/clusters.md
          - Train through a bucket: guides/shared_bucket.md
          - Other strategies by invitation: guides/hosted_ranks.md
          - Privacy: guides/privacy.md
      - GPUs and memory: guides/gpus.md
      - Troubleshooting: guides/troubleshooting.md
  - Research:
      - Methods:
          - All methods: methods/index.md
          - The five founding papers: methods/founding_papers.md
          - Asynchronous training: methods/asynchronous.md
          - Fault tolerance on a cluster: methods/failures.md
          - Federated learning: methods/federated.md
          - Forward passes only: methods/forward_only.md
          - Sharded training: methods/sharded.md
          - Pipelines: methods/pipeline.md
          - Long sequences: methods/sequence.md
          - Tensor parallelism: methods/tensor.md
          - Experts: methods/experts.md
          - Find bad data: methods/data_weights.md
          - Single papers:
              - Local learning: methods/local_learning.md
              - Min-max problems: methods/minmax.md
              - Bilevel optimization: methods/bilevel.md
              - Corrections and tuning: methods/corrections.md
              - Measures, networks, objectives: methods/measures.md
              - Inference: methods/inference.md
              - Learned messages: methods/messages.md
      - Components:
          - Overview: components/index.md
          - When: components/when.md
          - What: components/what.md
          - Signal: components/signal.md
          - Codec: components/codec.md
          - Topology: components/topology.md
          - Combine: components/combine.md
          - Outer optimizer: components/outer.md
          - Apply: components/apply.md
          - Corrections: components/corrections.md
          - Custom components: components/custom.md
          - Without Lightning: components/bare_torch.md
          - Architecture: architecture.md
      - Experiments:
          - Compare your method with baselines: guides/compare_methods.md
          - Run experiments: methods/experiments.md
          - slow_link, DiLoCo and DDP: notebooks/diloco.ipynb
          - Gossip on non-IID data: notebooks/gossip.ipynb
      - Measurements:
          - Overview: measurements/index.md
          - Slow links: measurements/slow_links.md
          - Long rounds and different data: measurements/long_rounds.md
          - Hosted runs: measurements/hosted.md
          - Time to the same loss: measurements/same_loss.md
          - Servers with several devices: measurements/servers.md
          - Local updates: measurements/local_updates.md
          - Compressed gradients: measurements/compression.md
          - Speed of compressors: measurements/compressor_speed.md
          - Memory and checkpoints: measurements/memory.md
          - Gossip: measurements/gossip.md
          - Low-rank models: measurements/lowrank.md
          - Public layers, models and optimizers: measurements/sweeps.md
          - Compressed pipelines: measurements/model_parallel.md
          - Privacy: measurements/privacy.md
          - GPUs: measurements/gpu.md
          - Bilevel optimization: measurements/bilevel.md
          - Claims of the papers: claims.md
  - Reference:
      - Glossary: glossary.md
      - Command line: reference/command_line.md
      - Running:
          - Hosted runs: reference/hosted.md
          - Scripts in a hosted run: reference/hosted_scripts.md
          - The self-check: reference/self_check.md
          - The host's port: reference/port.md
          - Clusters: reference/clusters.md
          - Checkpoints of fixed ranks: reference/checkpoints.md
          - Options and Trainer features: reference/trainer.md
          - Other loops: reference/other_loops.md
          - GPUs: reference/gpus.md
          - Linux, Windows and macOS: reference/systems.md
          - Check your GPU: notebooks/gpu_check.ipynb
          - Comparisons: reference/compare.md
          - The planner: reference/planner.md
          - Privacy: reference/privacy.md
      - Strategies, plans, data: reference/api.md
      - Methods: reference/api_methods.md
      - Components: reference/api_components.md
      - All plans: reference/plans.md
      - Papers: reference/papers.md
      - Recipes: reference/recipes.md
      - Files and limits: reference/files.md
      - Data of the fine-tuning recipes: reference/finetune_data.md
      - Metrics: reference/metrics.md
      - Codecs: reference/codecs.md
      - Topologies: reference/topologies.md
      - Corrections: reference/corrections.md
      - Ranks, starts and CR-Net: reference/lowrank.md
      - Engines without Lightning: reference/engines.md
      - Refused combinations: reference/refusals.md
      - What the package guesses: reference/guesses.md
      - Compatibility with DDP: reference/works_as_with_ddp.md
      - Upgrading: guides/upgrading.md
      - Earlier names: reference/earlier_names.md
      - Coming from other libraries: reference/coming_from.md
