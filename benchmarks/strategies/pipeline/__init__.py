"""Pipelines: schedules, and links that compress."""
