"""Flat buffers, which let one message carry many tensors without a copy."""
