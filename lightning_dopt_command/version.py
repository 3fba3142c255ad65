"""The version of ``lightning_dopt``, where ``dopt --version`` finds it without torch."""

__version__ = "0.9.0"
