"""Memory, checkpoints and processor time of methods at a real model's size, next to DDP; see ``__main__.py``."""
