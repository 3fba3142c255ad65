"""One machine of a hosted run or at a bucket, for any training loop. :mod:`lightning_dopt.sites` has the protocol and its terms.

Only rank 0 of a machine, the **leader**, runs the protocol and talks to the store. The other ranks follow its orders to read and
write weights. Start with ``rounds``, which every loop calls.

===============  ===========================================================================================
the rounds       ``rounds``, ``features/``, ``options``, ``validation``, ``accounting`` (ledger and logs)
joining          ``start``, ``rewound``; ``script`` and ``continuing`` for changes of the script
the ranks        ``leader``, ``tensors``, ``writes``
the model        ``frozen``, ``assigned``, ``averages``, ``pretrained``, ``traits``, ``constants`` (for export)
the calendar     ``position``, ``schedules``, ``rates``
the data         ``loaders``, ``identity`` and ``datasets`` (are they the same?), ``batches`` (their samples)
their order      ``first_pass``, ``samplers`` (those of the script)
===============  ===========================================================================================
"""

__all__: list[str] = []
