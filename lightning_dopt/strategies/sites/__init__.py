"""Connects a training loop with the protocol of :mod:`lightning_dopt.sites`, which defines the terms.

Only rank 0 of a site, the **leader**, runs the protocol and talks to the store. The other ranks follow its orders to read and
write weights. Start with ``rounds``, which every loop calls.

================  ===========================================================================================
Lightning         ``strategy``, ``callback``
its epochs        ``epochs``, with ``reading``, ``limits``, ``lengths``, ``decisions`` and ``missed_epochs``
its schedulers    ``step_schedulers``, ``schedules``
its validations   ``metrics/``
its restarts      ``restart``, ``best``
the script        ``fits``, ``trials`` (tuners), ``foreign`` (no strategy), ``script`` and ``continuing`` (changes)
any loop          ``rounds``, ``start`` (joining), ``validation``, ``hosted`` (under ``dopt host`` or ``join``)
ranks of a site   ``leader``, ``tensors``, ``writes``
the model         ``frozen``, ``pretrained``, ``constants`` (for ``dopt export``)
all its tensors   ``whole_model``, with ``untrained``, ``unfrozen``, ``assigned`` and ``averages``; ``traits``
the calendar      ``position``
the data          ``loaders``, ``identity`` and ``datasets`` (are they the same?), ``batches`` (their samples and losses)
their order       ``first_pass``, ``samplers`` (those of the script)
the outcome       ``self_check``
reports           ``accounting`` (ledger and logs), ``reporter`` (``dopt status`` and ``dopt watch``)
================  ===========================================================================================
"""

from lightning_dopt.strategies.sites.strategy import ShardedSiteStrategy, SiteStrategy

__all__ = ["ShardedSiteStrategy", "SiteStrategy"]
