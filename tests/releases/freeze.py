"""Writes frozen files with the package that Python finds. A file that exists is never written again."""

import importlib
import io
import json
import sys
from functools import partial
from pathlib import Path

import torch
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_dopt.cli import DoptCLI
from tests.support.trainer_tools import on_ranks

from . import families, states
from .archives import FROZEN, freeze


def _family(name, folder, version):
    """The files of a checkpoint, and the weights at the end of the run that has saved it."""
    ranks = families.FAMILIES[name].ranks
    ends = on_ranks(lambda rank: families.fit(name, folder, resume=False), ranks, timeout=200)
    files = {file.relative_to(folder): file.read_bytes() for file in sorted(folder.rglob("*")) if file.is_file()}
    if version < 2 and name.startswith(
        "sharded"
    ):  # these lack the position in the data: the end of the resumed run counts
        ends = on_ranks(lambda rank: families.fit(name, folder, resume=True), ranks, timeout=200)
    return files | {Path("weights.json"): json.dumps(ends)}


def _states(version):
    made = {"engines": {}, "pickles": {}, "configurations": {}, "hub": states.hub().state_dict()}
    for name, plan in (states.ENGINES | (states.ONLY_IN_FORMAT_0 if version == 0 else {})).items():
        run = states.simulation(plan())
        run.run(families.SAVED)
        made["engines"][name] = {"states": states.save(run), "weights": states.weights(run.run(8))}
    for name, make in states.PICKLES.items():
        torch.save(make(), pickled := io.BytesIO())
        made["pickles"][name] = torch.tensor(list(pickled.getvalue()), dtype=torch.uint8)
    for name, (options, _) in states.configurations(version).items():
        strategy = f"--trainer.strategy={{class_path: lightning_dopt.ReplicaStrategy, init_args: {options}}}"
        cli = DoptCLI(BoringModel, run=False, args=[strategy, "--trainer.logger=false", "--seed_everything=0"])
        made["configurations"][name] = cli.parser.dump(cli.config, skip_none=False)
    torch.save(made, stored := io.BytesIO())
    return {Path("states.pt"): stored.getvalue()}


def main(version):
    version = int(version)
    if version >= 2 and version != importlib.import_module("lightning_dopt.checkpoints.format").FORMAT:
        sys.exit(f"the installed package does not write format {version}")
    names = [name for name, family in families.FAMILIES.items() if family.since <= version]
    frozen = FROZEN / f"format{version}"
    for name in names:
        freeze(frozen / f"{name}.zip", partial(_family, name, version=version))
    freeze(frozen / "states.zip", lambda folder: _states(version))
