"""Load pretrained models of ``transformers``, and add LoRA adapters to them.

The recipes, ``dopt export`` and ``dopt chat`` all load through this package. An export must recreate exactly the weights that a
run began with, since checkpoints and stores may leave them out.
"""
