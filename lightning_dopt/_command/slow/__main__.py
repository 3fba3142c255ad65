"""``python -m lightning_dopt_command.slow``, the same as ``dopt slow``."""

import sys

from . import main

sys.exit(main(sys.argv[1:]))
