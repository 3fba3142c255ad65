"""Write the frozen files of 0.4.0 and later releases that do not exist yet, with the installed package."""

import json
import zipfile
from functools import partial

from lightning_dopt import __version__
from tests.releases import (
    compared,
    fine_tunes,
    low_rank,
    new_names,
    own_parts,
    readers,
    servers,
    settled,
    shards,
    shares,
    two_nodes,
)
from tests.releases.archives import freeze


def beginnings(module, file, folder):
    """Resume the runs of an archive, and return what each rank has had at its first batch."""
    zipfile.ZipFile(file).extractall(folder)
    results = module.train(folder, resume=True)
    ranks = [{name: found["beginning"] for name, found in runs.items()} for runs in results]
    return {"beginnings.json": json.dumps({f"{file.parent.name}/{file.stem}": ranks})}


def main():
    for module in (two_nodes, low_rank, servers, shards, shares):
        freeze(module.FILE, module.files)
    for module in (new_names, own_parts, fine_tunes, compared):
        for file in module.FILES.values():
            freeze(file, module.files)
    for module, name in ((new_names, "beginnings.zip"), (own_parts, "own_parts_beginnings.zip")):
        file = module.FILES[__version__]
        freeze(file.with_name(name), partial(beginnings, module, file))
    for release, file in readers.FILES.items():
        freeze(file, partial(readers.files, names=readers.NAMES[release]))
    for file in fine_tunes.FILES_OF_SITES.values():
        freeze(file, fine_tunes.files_of_sites)
    freeze(low_rank.FILE_OF_SVD, partial(low_rank.files, methods=low_rank.WITH_SVD, init="svd"))
    for file in low_rank.FILES_OF_DIAGONAL.values():
        freeze(file, partial(low_rank.files, methods=["diagonal"], init="random"))
    freeze(settled.FILE_OF_0_6, partial(settled.files, names=settled.names()))
    freeze(settled.FILE_OF_0_7, partial(settled.files, names=settled.NEW_IN_0_7))
    freeze(settled.FILE_OF_0_8, partial(settled.files, names=[*settled.names(), *settled.NEW_IN_0_7]))
