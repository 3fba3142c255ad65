"""Checkpoints: their format, their files, and the exact resume from them.

This file imports nothing, because the engine needs ``format`` and must not import Lightning.
"""
