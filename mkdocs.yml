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
extra:
  polyfills: [iframe-worker.js]  # or the plugin `offline` would load one from another site
plugins:
  - search
  - offline
  - redirects:
      redirect_maps:
        api.md: reference/api.md
        api_components.md: reference/api_components.md
        api_methods.md: reference/api_methods.md
        apply.md: reference/api_components.md#apply
        asynchronous.md: methods/failures.md#asynchronous-training
        bare_torch.md: reference/api_other.md#engine
        bilevel.md: methods/founding_papers.md#bilevel-optimization
        checkpoints.md: guides/checkpoints.md
        choosing.md: guides/choose.md
        codec.md: reference/api_components.md#compressors-and-memories
        combine.md: reference/api_components.md#combine
        coming_from.md: reference/coming_from.md
        command_line.md: reference/command_line.md
        components/apply.md: reference/api_components.md#apply
        components/bare_torch.md: reference/api_other.md#engine
        components/codec.md: reference/api_components.md#compressors-and-memories
        components/combine.md: reference/api_components.md#combine
        components/corrections.md: reference/api_components.md#corrections
        components/custom.md: components/index.md#custom-components
        components/outer.md: reference/api_components.md#outer-optimizers
        components/signal.md: reference/api_other.md#plans
        components/topology.md: reference/api_components.md#topologies
        components/what.md: reference/api_components.md#tensors
        components/when.md: reference/api_components.md#schedules
        compressor_speed.md: measurements/index.md#stored-results
        cookbook.md: components/index.md
        corrections.md: reference/api_components.md#corrections
        custom_components.md: components/index.md#custom-components
        elastic.md: methods/failures.md
        emulated_links.md: guides/rehearse.md
        end_to_end.md: measurements/index.md#stored-results
        examples.md: reference/recipes.md
        export.md: guides/use_model.md
        failures.md: methods/failures.md
        federated.md: reference/api_methods.md#federated-learning
        finetune_llm.md: guides/finetune_llm.md
        finetune_vision.md: guides/finetune_vision.md
        forward_only.md: reference/api_other.md#forward-passes-only
        gpu.md: guides/gpus.md
        guides/compare.md: guides/watch.md#compare-runs
        guides/different_data.md: guides/choose.md#different-data-on-each-machine
        guides/evaluate.md: guides/use_model.md#test-and-predict
        guides/failures.md: methods/failures.md
        guides/finetune_split.md: guides/finetune_llm.md#a-model-that-fits-on-neither-machine
        guides/launchers.md: guides/clusters.md
        guides/long_runs.md: guides/host_and_join.md#runs-that-last-for-days
        guides/many_machines.md: guides/host_and_join.md#more-than-two-machines
        guides/rented_machine.md: guides/connecting.md#use-a-rented-machine
        guides/second_server.md: guides/add_to_project.md
        guides/trackers.md: guides/watch.md#compare-runs
        guides/two_machines.md: guides/clusters.md
        lightning.md: guides/add_to_project.md
        local_learning.md: reference/api_components.md#local-learning
        local_updates.md: methods/local_updates.md
        logging.md: guides/watch.md#compare-runs
        lowrank.md: methods/lowrank.md
        measurements/bilevel.md: measurements/papers.md#sparkle-and-d-soba
        measurements/comparisons.md: reference/recipes.md
        measurements/compression.md: measurements/index.md#stored-results
        measurements/compressor_speed.md: measurements/index.md#stored-results
        measurements/corrections.md: claims.md
        measurements/experts.md: claims.md
        measurements/failures.md: claims.md
        measurements/finetuning.md: measurements/index.md
        measurements/forward_only.md: reference/api_other.md#forward-passes-only
        measurements/gossip.md: measurements/papers.md#row-stochastic-gossip
        measurements/gpu.md: measurements/index.md#measured-on-a-gpu
        measurements/graphs.md: claims.md
        measurements/hosted.md: measurements/servers.md#other-libraries-under-the-same-faults
        measurements/inference.md: claims.md
        measurements/inputs.md: reference/api_other.md#files
        measurements/large_models.md: reference/hosted.md
        measurements/local_updates.md: measurements/index.md#stored-results
        measurements/long_rounds.md: measurements/slow_links.md#long-rounds
        measurements/many_machines.md: guides/host_and_join.md#more-than-two-machines
        measurements/measures.md: claims.md
        measurements/memory.md: measurements/index.md#stored-results
        measurements/messages.md: claims.md
        measurements/model_parallel.md: measurements/papers.md#clapping
        measurements/other_learning.md: claims.md
        measurements/other_loops.md: guides/other_loops.md
        measurements/port.md: guides/connecting.md
        measurements/privacy.md: measurements/index.md#stored-results
        measurements/recipes.md: reference/recipes.md
        measurements/relay.md: guides/hosted_ranks.md
        measurements/shared_bucket.md: guides/shared_bucket.md
        measurements/sweeps.md: measurements/index.md#public-layers-models-and-optimizers
        merging.md: methods/local_updates.md
        methods/asynchronous.md: methods/failures.md#asynchronous-training
        methods/bilevel.md: methods/founding_papers.md#bilevel-optimization
        methods/corrections.md: reference/api_components.md#corrections
        methods/data_weights.md: reference/api_other.md#find-bad-data
        methods/experiments.md: guides/compare_methods.md#split-the-data
        methods/experts.md: methods/sharded.md#experts
        methods/federated.md: reference/api_methods.md#federated-learning
        methods/forward_only.md: reference/api_other.md#forward-passes-only
        methods/graphs.md: reference/recipes.md
        methods/inference.md: reference/api_other.md#inference
        methods/local_learning.md: reference/api_components.md#local-learning
        methods/measures.md: reference/api_other.md#measures
        methods/messages.md: reference/api_other.md#learned-messages
        methods/minmax.md: reference/api_methods.md#min-max-problems
        methods/other_learning.md: reference/recipes.md
        methods/sequence.md: methods/sharded.md#long-sequences
        methods/tensor.md: methods/sharded.md#tensor-parallelism
        methods/tuning.md: reference/api_components.md#corrections
        metrics.md: reference/metrics.md
        minmax.md: reference/api_methods.md#min-max-problems
        multinode.md: guides/clusters.md
        non_iid.md: guides/compare_methods.md#split-the-data
        notebooks.md: guides/add_to_project.md
        outer.md: reference/api_components.md#outer-optimizers
        pipeline.md: methods/pipeline.md
        privacy.md: guides/privacy.md
        private_training.md: guides/privacy.md
        questions.md: guides/add_to_project.md
        reference/checkpoints.md: guides/checkpoints.md
        reference/clusters.md: guides/clusters.md
        reference/codecs.md: reference/api_components.md#compressors-and-memories
        reference/compare.md: reference/api_other.md#comparisons
        reference/corrections.md: reference/api_components.md#corrections
        reference/earlier_names.md: guides/upgrading.md
        reference/engines.md: reference/api_other.md#engine
        reference/files.md: reference/api_other.md#files
        reference/gpus.md: guides/gpus.md
        reference/hosted_scripts.md: guides/hosted_scripts.md
        reference/lowrank.md: methods/lowrank.md
        reference/other_loops.md: guides/other_loops.md
        reference/plans.md: reference/api_methods.md#plans
        reference/port.md: guides/connecting.md
        reference/privacy.md: guides/privacy.md
        reference/refusals.md: components/index.md
        reference/self_check.md: guides/hosted_scripts.md#the-self-check
        reference/systems.md: install.md#linux-windows-and-macos
        reference/topologies.md: reference/api_components.md#topologies
        reference/works_as_with_ddp.md: reference/trainer.md
        refusals.md: components/index.md
        report.md: guides/watch.md#compare-runs
        row_stochastic.md: methods/gossip.md
        sharded.md: methods/sharded.md
        signal.md: reference/api_other.md#plans
        slow_links.md: measurements/slow_links.md
        topologies.md: reference/api_components.md#topologies
        topology.md: reference/api_components.md#topologies
        troubleshooting.md: guides/troubleshooting.md
        trust.md: guides/clusters.md
        tune.md: guides/choose.md
        two_sites.md: guides/clusters.md
        upgrading.md: guides/upgrading.md
        what.md: reference/api_components.md#tensors
        when.md: reference/api_components.md#schedules
        works_as_with_ddp.md: reference/trainer.md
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
      - Add it to your project: guides/add_to_project.md
      - Choose a method: guides/choose.md
      - The four methods:
          - How slow_link works: methods/slow_link.md
          - Local updates: methods/local_updates.md
          - Compressed gradients: methods/compression.md
          - Gossip: methods/gossip.md
          - Low-rank models: methods/lowrank.md
      - Your own code:
          - Train on a cluster: guides/clusters.md
          - Your own LightningCLI: guides/lightning_cli.md
          - Plain torch, Fabric and Hugging Face: guides/other_loops.md
      - Ready-made jobs:
          - Fine-tune a language model: guides/finetune_llm.md
          - Pre-train a language model: guides/pretrain_llm.md
          - Classify texts: guides/classify_text.md
          - Fine-tune on images: guides/finetune_vision.md
      - Hosted runs:
          - Host and join a run: guides/host_and_join.md
          - Tutorial: tutorial.md
          - Your script in a hosted run: guides/hosted_scripts.md
          - Connecting machines: guides/connecting.md
          - Other strategies by invitation: guides/hosted_ranks.md
          - Train through a bucket: guides/shared_bucket.md
          - Rehearse on one computer: guides/rehearse.md
      - During and after a run:
          - Watch and compare runs: guides/watch.md
          - Stop and resume: guides/checkpoints.md
          - Use the model: guides/use_model.md
      - GPUs and memory: guides/gpus.md
      - Privacy: guides/privacy.md
      - Troubleshooting: guides/troubleshooting.md
  - Research:
      - Methods:
          - All methods: methods/index.md
          - Five central papers: methods/founding_papers.md
          - Split a model: methods/sharded.md
          - Pipelines: methods/pipeline.md
          - Failing and slow ranks: methods/failures.md
      - Components: components/index.md
      - Experiments:
          - Compare your method with baselines: guides/compare_methods.md
          - slow_link, DiLoCo and DDP: notebooks/diloco.ipynb
          - Gossip on non-IID data: notebooks/gossip.ipynb
      - Measurements:
          - Overview: measurements/index.md
          - The time of a fit: measurements/same_loss.md
          - slow_link against DDP: measurements/slow_links.md
          - Links and faults: measurements/servers.md
          - Low-rank models: measurements/lowrank.md
          - The tables of five papers: measurements/papers.md
      - Papers: reference/papers.md
      - Claims of the papers: claims.md
      - Architecture: architecture.md
  - Reference:
      - API:
          - The advised strategies: reference/api.md
          - Methods: reference/api_methods.md
          - Components: reference/api_components.md
          - All other names: reference/api_other.md
      - Options and Trainer features: reference/trainer.md
      - Command line: reference/command_line.md
      - Recipes: reference/recipes.md
      - Data of the fine-tuning recipes: reference/finetune_data.md
      - Hosted runs: reference/hosted.md
      - Metrics: reference/metrics.md
      - What the package guesses: reference/guesses.md
      - Check your GPU: notebooks/gpu_check.ipynb
      - Coming from other libraries: reference/coming_from.md
      - Upgrading: guides/upgrading.md
      - Glossary: glossary.md
