"""Write the frozen files of 0.4.0 that do not exist yet, with the installed package."""

from tests.releases import compared, low_rank, two_nodes
from tests.releases.archives import freeze


def main():
    for module in (two_nodes, low_rank, compared):
        freeze(module.FILE, module.files)
