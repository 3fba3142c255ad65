"""The store that the machines of a run share, and the log that they keep in it.

:mod:`lightning_dopt.sites` trains on top of this package, and explains the terms.

==============  ====================================================================================
backends        ``stores`` (buckets and folders), ``credentials``, ``host/`` (the port of ``dopt host``)
access          ``places`` (from what a user types), ``client`` (retries and seals), ``failures``
the log         ``log`` (keys, offers and records), ``calendar`` (epochs and the end)
the past        ``kept`` (earlier models), ``packs`` (old records)
several fits    ``series`` (their runs), ``progress`` and ``latest`` (what the launcher knows of its command)
commands        ``status``, ``stopping``
==============  ====================================================================================
"""

__all__: list[str] = []
