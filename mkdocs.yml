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
  - mkdocs-jupyter: {include_source: true}
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/default_values.py]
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
  /*.py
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
