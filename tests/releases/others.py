"""Write the frozen files of 0.4.0 and later releases that do not exist yet, with the installed package."""

from functools import partial

from tests.releases import (
    compared,
    fine_tunes,
    low_rank,
    new_names,
    readers,
    servers,
    settled,
    shards,
    shares,
    two_nodes,
)
from tests.releases.archives import freeze


def main():
    for module in (two_nodes, low_rank, servers, shards, shares, new_names, readers, fine_tunes):
        freeze(module.FILE, module.files)
    freeze(fine_tunes.FILE_OF_SITES, fine_tunes.files_of_sites)
    freeze(low_rank.FILE_OF_SVD, partial(low_rank.files, methods=low_rank.WITH_SVD, init="svd"))
    for file in low_rank.FILES_OF_DIAGONAL.values():
        freeze(file, partial(low_rank.files, methods=["diagonal"]))
    freeze(settled.FILE_OF_0_6, settled.files)
    freeze(settled.FILE_OF_0_7, partial(settled.files, names=settled.NEW_IN_0_7))
    for file in compared.FILES.values():
        freeze(file, compared.files)
