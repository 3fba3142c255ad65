"""Measurements of sites that share only a bucket; see ``python -m benchmarks.strategies.sites --help``."""
