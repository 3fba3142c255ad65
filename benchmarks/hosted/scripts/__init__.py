"""The training script of each library. Only ``with_lightning`` imports this project's package."""
