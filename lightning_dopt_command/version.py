"""The version of ``lightning_dopt``, where ``dopt --version`` finds it without torch."""

__version__ = "0.10.0"
