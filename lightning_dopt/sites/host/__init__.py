"""A store that one machine serves on a single encrypted port, for machines that share no bucket. Imports no torch."""

__all__: list[str] = []
