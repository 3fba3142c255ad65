"""Compressors: their speed, their budgets, and whole trainings with compressed gradients."""
