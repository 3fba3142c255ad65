"""Validation metrics and the best checkpoint of a run, through its store. Rounds do not depend on any of it.

``roster`` knows the machines and their validation data, ``exchange`` merges their metrics, and ``best`` chooses one checkpoint.
``later`` extends the exchange to the tests after a fit. All objects lie below ``metrics/``, and name machines by their numbers::

    machines/<machine>/<start>                 its name, and a hash of its validation data
    alive/...                                  heartbeats, with the position of each machine
    parts/<validation>/<machine>/<index>/<key> its sums for one exchange of its last validation
    done/<validation>/<machine>/<datasets>     its last validation, with the number of datasets that it covered
    results/<validation>/<key>                 the merged result, which all machines use
    scores/<machine>                           the scores of its best checkpoints so far
    claims/<machine>                           the same at the end, with the hashes of their tensors
    best/<step>/<callback>/...                 the chosen checkpoint, and its tensors
    later/<n>/...                              machines, parts and done of the n-th test or validation after the fit
"""

__all__: list[str] = []
