"""``python -m tests.releases freeze|sites|hosted|scripts|others``, from the root of the repository.

freeze N    write the frozen files of format N that do not exist yet, with the installed package
sites       write the frozen run of sites, if it does not exist yet
hosted      the same for the frozen hosted run
scripts     the same for the hosted runs with the folders of their machines
others      the same for low-rank models, runs on two nodes, and a comparison
"""

import sys
from importlib import import_module

if len(sys.argv) < 2 or sys.argv[1] not in ("freeze", "sites", "hosted", "scripts", "others"):
    sys.exit(__doc__)
command, *arguments = sys.argv[1:]
del sys.argv[1:]  # LightningCLI would read them
import_module(f"{__package__}.{command}").main(*arguments)
