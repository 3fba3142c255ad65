"""Makes the validation metrics and the best checkpoint of a Lightning fit those of all machines.

``shared`` follows the fit, and ``later`` the tests after it. ``merging`` replaces the metrics of one validation, with the
arithmetic of ``sums``. ``monitors`` finds what reads them, and ``best`` handles the checkpoints.
:mod:`lightning_dopt.sites.features.metrics` has the protocol.
"""
