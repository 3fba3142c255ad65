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
        elastic.md: guides/failures.md
        emulated_links.md: guides/two_machines.md
        end_to_end.md: measurements/compression.md
        examples.md: reference/recipes.md
        export.md: guides/checkpoints.md
        failures.md: guides/failures.md
        federated.md: methods/federated.md
        finetune_llm.md: guides/finetune_llm.md
        finetune_vision.md: guides/finetune_vision.md
        forward_only.md: methods/forward_only.md
        gpu.md: guides/gpus.md
        lightning.md: guides/add_to_project.md
        local_learning.md: methods/local_learning.md
        local_updates.md: methods/local_updates.md
        logging.md: guides/compare.md
        lowrank.md: methods/lowrank.md
        merging.md: methods/local_updates.md
        metrics.md: reference/metrics.md
        minmax.md: methods/minmax.md
        multinode.md: guides/two_machines.md
        non_iid.md: guides/compare.md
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
        trust.md: guides/two_machines.md
        tune.md: guides/planner.md
        two_sites.md: guides/two_machines.md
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
  - Start:
      - Overview: index.md
      - Install: install.md
      - Tutorial: tutorial.md
      - Questions people ask: questions.md
      - Glossary: glossary.md
  - Guides:
      - Your own code:
          - Add it to your project: guides/add_to_project.md
          - Your own LightningCLI: guides/lightning_cli.md
          - Plain torch, Fabric and Hugging Face: guides/other_loops.md
      - Ready-made jobs:
          - Fine-tune a language model: guides/finetune_llm.md
          - Split a large model: guides/finetune_split.md
          - Pre-train a language model: guides/pretrain_llm.md
          - Classify texts: guides/classify_text.md
          - Fine-tune on images: guides/finetune_vision.md
          - Test and predict: guides/evaluate.md
          - Find bad data: methods/data_weights.md
          - Use the model: guides/use_model.md
      - Machines:
          - Host and join a run: guides/host_and_join.md
          - Your script in a hosted run: guides/hosted_scripts.md
          - Other strategies by invitation: guides/hosted_ranks.md
          - Connecting machines: guides/connecting.md
          - Train through a bucket: guides/shared_bucket.md
          - A cluster with fixed ranks: guides/two_machines.md
          - Launchers: guides/launchers.md
          - GPUs and memory: guides/gpus.md
      - During a run:
          - Watch a run: guides/watch.md
          - Keep a hosted run for days: guides/long_runs.md
          - Experiment trackers: guides/trackers.md
          - Compare runs: guides/compare.md
          - Checkpoints, resume and export: guides/checkpoints.md
          - Failures: guides/failures.md
      - Choose a method: guides/choose.md
      - Let the planner choose: guides/planner.md
      - Privacy: guides/privacy.md
      - Troubleshooting: guides/troubleshooting.md
      - Upgrading: guides/upgrading.md
      - Notebooks:
          - slow_link, DiLoCo and DDP: notebooks/diloco.ipynb
          - Gossip on non-IID data: notebooks/gossip.ipynb
          - Check your GPU: notebooks/gpu_check.ipynb
  - Methods:
      - How slow_link works: methods/slow_link.md
      - All methods: methods/index.md
      - The five founding papers: methods/founding_papers.md
      - Local updates: methods/local_updates.md
      - Compressed gradients: methods/compression.md
      - Gossip: methods/gossip.md
      - Asynchronous training: methods/asynchronous.md
      - Federated learning: methods/federated.md
      - Forward passes only: methods/forward_only.md
      - Sharded training: methods/sharded.md
      - Pipelines: methods/pipeline.md
      - Long sequences: methods/sequence.md
      - Tensor parallelism: methods/tensor.md
      - Experts: methods/experts.md
      - Single papers:
          - Local learning: methods/local_learning.md
          - Low-rank models: methods/lowrank.md
          - Min-max problems: methods/minmax.md
          - Bilevel optimization: methods/bilevel.md
          - Second gradients and noisy links: methods/corrections.md
          - Tuning by gradients: methods/tuning.md
          - Measures, networks, objectives: methods/measures.md
          - Inference: methods/inference.md
          - Learned messages: methods/messages.md
          - Graphs: methods/graphs.md
          - Other ways to learn: methods/other_learning.md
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
  - Reference:
      - Strategies, plans, data: reference/api.md
      - Methods: reference/api_methods.md
      - Components: reference/api_components.md
      - All plans: reference/plans.md
      - Papers: reference/papers.md
      - Command line: reference/command_line.md
      - The host's port: reference/port.md
      - Recipes: reference/recipes.md
      - Files and limits: reference/files.md
      - Data of the fine-tuning recipes: reference/finetune_data.md
      - Metrics: reference/metrics.md
      - Codecs: reference/codecs.md
      - Topologies: reference/topologies.md
      - Corrections: reference/corrections.md
      - Ranks and CR-Net: reference/lowrank.md
      - Engines without Lightning: reference/engines.md
      - Refused combinations: reference/refusals.md
      - Compatibility with DDP: reference/works_as_with_ddp.md
      - Earlier names: reference/earlier_names.md
      - Coming from other libraries: reference/coming_from.md
  - Measurements:
      - Overview: measurements/index.md
      - Slow links: measurements/slow_links.md
      - Hosted runs: measurements/hosted.md
      - Fixed ranks through a host: measurements/relay.md
      - Large models on a home link: measurements/large_models.md
      - TRL behind a slow link: measurements/other_loops.md
      - Local updates: measurements/local_updates.md
      - Compressed gradients: measurements/compression.md
      - Speed of compressors: measurements/compressor_speed.md
      - Memory and checkpoints: measurements/memory.md
      - Gossip: measurements/gossip.md
      - Slow and failing ranks: measurements/failures.md
      - Sharding and pipelines: measurements/model_parallel.md
      - Experts and degrees of sharding: measurements/experts.md
      - Recipes for your own data: measurements/finetuning.md
      - Large inputs: measurements/inputs.md
      - Recipes: measurements/recipes.md
      - Planner: measurements/planner.md
      - Shared bucket: measurements/shared_bucket.md
      - The host's port: measurements/port.md
      - Privacy: measurements/privacy.md
      - GPUs: measurements/gpu.md
      - Single papers:
          - Time of inference: measurements/inference.md
          - Low-rank models: measurements/lowrank.md
          - Forward passes only: measurements/forward_only.md
          - Bilevel and min-max: measurements/bilevel.md
          - Learned messages: measurements/messages.md
          - Corrections and tuning: measurements/corrections.md
          - Measures, networks, objectives: measurements/measures.md
          - Graphs: measurements/graphs.md
          - Other ways to learn: measurements/other_learning.md
      - Claims of the papers: claims.md
