"""What a fit under ``dopt host`` or ``dopt join`` keeps for the next start of its command.

``checkpoint`` decides when to save and from which checkpoint to resume, and ``best`` remembers the best checkpoints. Both kinds of
hosted run use them: :mod:`lightning_dopt.strategies.hosted.restart`, and ``fixed_ranks``.
"""

__all__: list[str] = []
