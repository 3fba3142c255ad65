"""Processes that may fail: collectives, the watch over other ranks, and signals."""
