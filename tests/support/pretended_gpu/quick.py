"""Do once what each rank of the pretended GPU would do for itself, and skip work without effect, see ``startup.py``."""

from __future__ import annotations

import importlib

from tests.support import startup

startup.skip_idle_work()
for name in ("torch._dynamo", *startup.LAZY[1:]):
    importlib.import_module(name)
