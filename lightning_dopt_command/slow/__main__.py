"""``python -m lightning_dopt_command.slow``, the same as ``dopt slow``."""

import sys

from lightning_dopt_command.slow import main

sys.exit(main(sys.argv[1:]))
