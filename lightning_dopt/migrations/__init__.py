"""Open what earlier releases have stored. Each migration runs at a load, and leads to the state of a run of today.

| module | migrates |
|---|---|
| ``states`` | the states in checkpoints, from each format to the next |
| ``engines`` | those parts of them that depend on the present plan |
| ``plans`` | the identities of plans, in those states and in hosted runs |
| ``recipes`` | the checkpoints, hosted runs and exports of the recipes |
| ``low_rank`` | the conversions and the weights of low-rank models |
| ``configurations`` | the YAML that ``dopt fit`` has saved |
| ``pickles`` | components in hyperparameters |
| ``paths`` | the class paths in the last two |
| ``buckets`` | the stores of hosted runs and buckets, and the state of a site in a checkpoint |

No module that trains imports this package. It hands what it has read to :func:`lightning_dopt.checkpoints.format.migrated`,
or to :mod:`lightning_dopt.sites.stored`.
"""
