"""Three public projects of different fields, trained with DDP and with one changed line: ``make projects``."""

from __future__ import annotations

import subprocess
import sys

PROJECTS = ("forecasting", "single_cell", "chemistry")
STRATEGIES = ("ddp_find_unused_parameters_true", "compressed_ddp", "local_sgd", "gossip")


def main() -> None:
    """Run every project with every strategy and print what it says of itself."""
    for project in PROJECTS:
        for strategy in STRATEGIES:
            command = [sys.executable, "-m", f"{__package__}.{project}", strategy]
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
            said = done.stdout.strip().splitlines() or done.stderr.strip().splitlines() or ["nothing"]
            print(
                f"{project:<12} {strategy:<32} {said[-1] if not done.returncode else 'FAILED: ' + said[-1]}", flush=True
            )


if __name__ == "__main__":
    main()
