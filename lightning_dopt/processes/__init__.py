"""The processes of a run: their start, their failures, and the signals that stop them.

The **store** is the key-value store of the default process group, usually in the process of rank 0. Unlike a collective, it can
be used by one rank alone and from any thread. A **note** is a line in the store by which a rank tells the others of its state.
A failure is **secondary** if the failure of another rank has caused it.

* Start: ``rendezvous`` connects the ranks and tries their ports. ``devices`` and ``speeds`` check their hardware.
* Failure: ``watch`` finds the rank that failed first, from ``notes`` and the heartbeats of ``contact``. ``failure`` puts that
  rank into the error, and ``hangs`` names it before a timeout. ``survivors`` has collectives that continue without it.
* Signals: ``stop_signal`` lets all ranks stop after the same step, which ``stop_step`` finds through the store.
  ``acknowledge`` tells the user at once that the signal has arrived.
* Under ``dopt host`` and ``dopt join``: ``launcher`` speaks to those commands, and ``save_times`` plans the saves for a restart.
  With fixed ranks, ``hosted_nodes`` makes nodes of the machines, and ``pauses`` finds a common step to save or stop.
"""

__all__: list[str] = []
