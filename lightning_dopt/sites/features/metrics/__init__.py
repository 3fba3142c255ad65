"""Validation metrics and the best checkpoint of a run, through its store. Rounds do not depend on any of it.

``roster`` knows the machines and their validation data, ``exchange`` merges their metrics, and ``best`` chooses one checkpoint.
All objects lie below ``metrics/``, and name machines by their numbers::

    machines/<machine>/<start>                 its name, and a hash of its validation data
    alive/...                                  heartbeats, which last until the machine has the best checkpoint
    parts/<validation>/<machine>/<index>/<key> its sums for one exchange; those of its last two validations are kept
    done/<validation>/<machine>/<datasets>     its last validation, with the number of datasets that it covered
    results/<validation>/<key>                 the merged result, which all machines use
    scores/<machine>                           the scores of its best checkpoints so far
    claims/<machine>                           the same at the end, with the hashes of their tensors
    best/<step>/<callback>/...                 the chosen checkpoint, and its tensors until all machines have them
"""

__all__: list[str] = []
