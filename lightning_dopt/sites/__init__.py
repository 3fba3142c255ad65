"""Sites that share only a bucket or a folder: the stores, the log of rounds, and the protocol of one site.

The protocol is written as coroutines. They run on a real store in a background thread (``background``), or on a virtual clock
(``virtual``). ``dopt status`` loads ``credentials``, ``stores``, ``client``, ``log``, ``stopping`` and ``status`` without the
rest of the package, and so without torch: they import each other by relative names.
"""

__all__: list[str] = []
