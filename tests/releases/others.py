"""Write the frozen files of 0.4.0 and later releases that do not exist yet, with the installed package."""

from functools import partial

from tests.releases import compared, low_rank, servers, settled, shards, shares, two_nodes
from tests.releases.archives import freeze


def main():
    for module in (two_nodes, low_rank, servers, shards, shares):
        freeze(module.FILE, module.files)
    freeze(low_rank.FILE_OF_SVD, partial(low_rank.files, methods=low_rank.WITH_SVD, init="svd"))
    freeze(low_rank.FILE_OF_DIAGONAL, partial(low_rank.files, methods=["diagonal"]))
    freeze(settled.FILE_OF_0_6, settled.files)
    for file in compared.FILES.values():
        freeze(file, compared.files)
