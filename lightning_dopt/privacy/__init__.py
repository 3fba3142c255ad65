"""The parts of :class:`~lightning_dopt.callbacks.DifferentialPrivacy`.

``gate`` stands between the samples and everything that leaves a rank. It lets gradients pass only from ``mechanism``, which
clips them (``per_sample``), adds noise and counts (``sampling``, ``budget``, ``journal``). ``weights`` and ``senders`` close
the other ways out, and ``checks`` lists the strategies and callbacks that are allowed.
"""

__all__: list[str] = []
