"""Measurements of comparisons."""
