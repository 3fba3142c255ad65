site_name: lightning_dopt
site_description: Decentralized and communication-efficient training for PyTorch Lightning
docs_dir: docs
theme:
  name: material
  font: false  # the reader's own: no requests to other sites
  features:
    - navigation.tabs
    - navigation.top
    - navigation.indexes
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
validation:
  anchors: warn
nav:
  - Get started:
      - Overview: index.md
      - Fine-tune a language model: finetune_llm.md
      - Fine-tune on pictures: finetune_vision.md
      - Examples: examples.md
      - Which method?: choosing.md
      - Which method for my link?: tune.md
      - From DDP, torchft, BlueFog, ...: coming_from.md
  - Guides:
      - With Lightning: lightning.md
      - Slow links and two sites: slow_links.md
      - Emulated links: emulated_links.md
      - Two sites: two_sites.md
      - Comparing algorithms on non-IID data: non_iid.md
      - Many processes, many nodes: multinode.md
      - Notebooks:
          - In notebooks: notebooks.md
          - DiLoCo in five minutes: notebooks/diloco.ipynb
          - Gossip on non-IID data: notebooks/gossip.ipynb
      - What messages reveal: privacy.md
      - Logging and plots: logging.md
      - Comparing runs on a page: report.md
      - Checkpoints: checkpoints.md
      - Export a model: export.md
      - Lost and slow ranks: failures.md
      - Ranks that leave and join: elastic.md
      - Troubleshooting: troubleshooting.md
      - Upgrading: upgrading.md
      - Without Lightning: bare_torch.md
      - On GPUs: gpu.md
  - Methods:
      - All methods: methods.md
      - The DiLoCo family: local_updates.md
      - Corrections of gossip: corrections.md
      - Asynchronous gossip: asynchronous.md
      - Federated learning: federated.md
      - Private training: private_training.md
      - Merging models: merging.md
      - Ranks of unequal weight: row_stochastic.md
      - Min-max problems: minmax.md
      - Bilevel optimization: bilevel.md
      - Low-rank models: lowrank.md
      - Forward passes only: forward_only.md
      - Sharded models: sharded.md
      - Pipelines: pipeline.md
      - Blocks that learn on their own: local_learning.md
  - Build your own:
      - Cookbook: cookbook.md
      - When: when.md
      - What: what.md
      - Signal: signal.md
      - Codec: codec.md
      - Topology: topology.md
      - Combine: combine.md
      - Outer optimizer: outer.md
      - Apply: apply.md
      - Refused combinations: refusals.md
      - Custom components: custom_components.md
  - Reference:
      - Strategies, plans, data: api.md
      - Methods: api_methods.md
      - Components: api_components.md
      - Command line: command_line.md
      - Metrics: metrics.md
      - All topologies: topologies.md
  - Background:
      - Architecture: architecture.md
      - Tested against DDP: works_as_with_ddp.md
      - Does it do what its paper promises?: claims.md
      - What compression gains: end_to_end.md
      - Speed of compressors: compressor_speed.md
      - Trust and ports: trust.md
