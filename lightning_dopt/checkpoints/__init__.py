"""Checkpoints: their format, their files, and the exact resume from them.

A checkpoint is a **main file**, which any Trainer can load, and a **rank's file** with the state of each rank::

    last.ckpt                                                  rank 0 writes it
    last.ckpt.replicas/step=40-1a2b3001/00001-of-00002.replica rank 1 writes it, to the disk that it sees

A **save** is one writing of a checkpoint. Its **tag** names its folder, and the main file names the tag. An **address** is a URL
of fsspec, such as that of a bucket. Ranks need not share a disk.

A save (``rank_store``) leaves a complete checkpoint, whenever the run is killed:

1. All ranks take the name and the tag that rank 0 has chosen.
2. Each writes its file into the new folder. A tensor that another file on the same disk has is only referred to.
3. If all have succeeded, the new main file replaces the old one. Otherwise all ranks raise an error.
4. Only then is the folder of the previous save removed.

A resume:

1. Ranks agree on the checkpoint, and try whether they can write the next one (``choice``).
2. The first rank that has the main file decides which save is meant (``rank_reader``).
3. Each rank reads its file, and the tensors that it refers to. A file that is missing or damaged is sent from another node.
4. Lightning restores the module and the optimizers, and the strategy restores the engine.
5. When training starts, the random state and the position in the data are restored (``resume``).

The other modules:

* ``rank_files`` connects a strategy's hooks to all this. The strategy decides what the files contain; ``format`` has its version.
* ``replica_files`` names and removes the ranks' files, ``last`` finds the newest checkpoint, and ``own_paths`` translates
  the paths of rank 0 for this machine.
* ``disks`` gives all ranks one outcome of a file operation, and sends files. ``errors`` turns failures of disks into refusals.
* ``foreign`` keeps the machines of a hosted run from loading each other's pickles.
* ``whole_files`` and ``addresses`` write one file atomically. ``shard_folders`` does so for the folder of a sharded model, and
  ``background`` keeps the order of a save while training continues.
* ``references`` and ``sharing`` store equal tensors once. ``tensors`` and ``copies`` work on nested states.
* ``resumable_loader``, ``rng`` and ``_private_loops`` make loading data repeatable.

This file imports nothing, because the engine needs ``format`` and must not import Lightning.
"""

__all__: list[str] = []
