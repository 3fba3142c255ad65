"""Eight public projects of different fields, trained with DDP and with one changed line: ``make projects``.

Five of them also save and load their models in their own ways, and the loaded model must answer as the trained one. These are
single short runs, with one learning rate for all strategies, so they show that it works and rank nothing.

scvi-tools shares the data between processes only if the strategy's name contains "ddp" or it is an object, so give it
``dopt.GossipStrategy()``, not ``"gossip"``.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile

PROJECTS = (
    "forecasting",
    "single_cell",
    "chemistry",
    "trees",
    "equations",
    "recommendations",
    "uncertainty",
    "collective_variables",
)
ON_PYTORCH_LIGHTNING = ("forecasting", "trees", "recommendations")
"""As modules of the recipes, these scripts get ``lightning_dopt`` before their own imports."""
STRATEGIES = ("ddp_find_unused_parameters_true", "compressed_ddp", "local_sgd", "gossip", "slow_link")


def main() -> None:
    """Run all projects, or those that the command line names, with every strategy and print what it says of itself."""
    for project in sys.argv[1:] or PROJECTS:
        package = "pytorch_lightning" if project in ON_PYTORCH_LIGHTNING else "lightning"
        environment = {**os.environ, "DOPT_LIGHTNING": package}
        for strategy in STRATEGIES:
            command = [sys.executable, "-m", f"{__package__}.{project}", strategy]
            with tempfile.TemporaryDirectory() as folder:
                done = subprocess.run(
                    command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=600
                )
            said = done.stdout.strip().splitlines() or done.stderr.strip().splitlines() or ["nothing"]
            print(
                f"{project:<20} {strategy:<32} {said[-1] if not done.returncode else 'FAILED: ' + said[-1]}", flush=True
            )


if __name__ == "__main__":
    main()
