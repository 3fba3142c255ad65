"""Makes the validation metrics and the best checkpoint of a Lightning fit those of all machines.

``shared`` follows the fit. ``merging`` replaces the metrics of one validation, with the arithmetic of ``sums``. ``monitors``
finds what reads them, ``best`` handles the checkpoints, and ``splits`` finds samples that leak between machines.
``notices`` says what is not covered. :mod:`lightning_dopt.sites.features.metrics` has the protocol.
"""
