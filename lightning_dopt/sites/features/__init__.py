"""The features of a run, as far as they use the store. ``base`` has their hooks.

Each has another half on the ranks of a machine, in :mod:`lightning_dopt.strategies.machine.features`, which lists them in order.

=============  ================================================================================
``calendar``   the epochs and the end of a run; ``gathering`` agrees on their start
``untrained``  frozen weights, integer buffers and the averages of callbacks
``variates``   control variates
``metrics/``   validations over all machines, and the best checkpoint
``outcome/``   the self-check
=============  ================================================================================
"""

__all__: list[str] = []
