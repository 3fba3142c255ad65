"""The fine-tuning recipes."""
