"""Connects Lightning's Trainer with the rounds of :mod:`lightning_dopt.strategies.machine`.

================  ===========================================================================================
the Trainer       ``strategy``, ``callback``
its epochs        ``epochs``, with ``reading``, ``limits``, ``lengths``, ``decisions`` and ``missed_epochs``
its schedulers    ``step_schedulers``
its validations   ``metrics/``
its restarts      ``restart``
other fits        ``trials`` (tuners), ``foreign`` (without a strategy of ours)
================  ===========================================================================================
"""

from lightning_dopt.strategies.hosted.strategy import ShardedSiteStrategy, SiteStrategy

__all__ = ["ShardedSiteStrategy", "SiteStrategy"]
