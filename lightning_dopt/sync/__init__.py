"""The components of a :class:`~lightning_dopt.plan.Sync` that need only one module each, and the checks of their combination.

``schedules`` says when a sync is due, ``what`` selects its tensors, ``transport`` is the way of its bytes, and ``apply`` merges
its result into the model. ``ladder`` adapts these to the link, and ``pace`` to ranks of different speeds.
The larger components have their own packages: ``compress``, ``topology``, ``combine`` and ``outer``.
"""
