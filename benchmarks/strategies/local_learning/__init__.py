"""Blocks that learn on their own."""
