"""``python -m benchmarks.strategies.sites PART ...``: measure, and keep the tables in ``docs/_data/results/shared_bucket.json``.

The virtual clock runs the real protocol against a store in memory, where encoding and outer steps take no time. S3
needs SeaweedFS, as ``weed`` on the path. Useful time is the share of all sites' time that went into steps which a
record has counted. A round has two histories if two sites have applied different results for it, which must never
happen.
"""

from __future__ import annotations

import argparse
import json
from importlib import import_module
from pathlib import Path

from benchmarks.tables import RESULTS, Table

PARTS = {
    "chaos": "2 cores, other work at low priority; SeaweedFS 4.18",
    "many": "the virtual clock",
    "kills": "the virtual clock",
    "faults": "the virtual clock",
    "hostile": "the virtual clock, a CPU",
    "hardware": "one x86 CPU with and without its vector instructions",
    "memory": "a CPU, Linux with glibc",
}
"""With their hardware."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="+", choices=list(PARTS))
    parser.add_argument("--text", type=Path, help="for hostile: Tiny Shakespeare's input.txt")
    given, file = parser.parse_args(), RESULTS / "shared_bucket.json"
    for part in given.parts:
        reads = part == "hostile"
        if reads and given.text is None:
            parser.error(f"{part} needs --text")
        module = import_module(f"benchmarks.strategies.sites.{part if part == 'memory' else 'protocol'}")
        found = getattr(module, part)(*[given.text] * reads)
        found |= {
            "command": f"python -m benchmarks.strategies.sites {part}{' --text input.txt' * reads}",
            "hardware": PARTS[part],
        }
        print(Table(**found).markdown(), flush=True)
        stored = json.loads(file.read_text()) if file.exists() else {}
        file.write_text(json.dumps(stored | {part: found}, indent=1) + "\n")


if __name__ == "__main__":
    main()
