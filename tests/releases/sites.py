"""A sealed run of two sites with the default plan, stopped within a round: its store, and the checkpoint of each site.

Site a has applied the round of step 16 and holds unsent steps. At site b that round is pending.
"""

import json
import os
import signal
import tempfile
import time
import zipfile
from contextlib import suppress
from pathlib import Path

import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import nn

import lightning_dopt as dopt
from tests.support.real_sites import in_forks
from tests.support.trainer_tools import Regressor, adam, regression, trainer

FILE = Path(__file__).with_name("frozen") / "sites" / "format1.zip"
SECRET = "frozen"
STOPS, STEPS = {"a": 19, "b": 17}, 34


def net():
    layers = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))
    layers[0].requires_grad_(False)
    layers.register_buffer("codes", torch.arange(6, dtype=torch.int8))
    return layers


class Stops(Callback):
    def __init__(self, step, record):
        self.step, self.record = step, record

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step:
            while not self.record.exists():
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGTERM)


def fit(folder, resume, make=Regressor, **options):
    """Run both sites until they are stopped, or from their checkpoints to the end. Return their state dicts as lists."""

    def site(name):
        def work(rank):
            os.environ["DOPT_SECRET"] = SECRET
            torch.manual_seed(0)
            module = make(net, adam, decay=0.98)
            strategy = dopt.SiteStrategy(folder / "run", name=name, min_sites=2, pace=False, grace=600.0, **options)
            callbacks = [ModelCheckpoint(folder / name, save_last=True, save_top_k=0)]
            callbacks += [] if resume else [Stops(STOPS[name], folder / "run" / "rounds" / f"{16:010}")]
            made = trainer(strategy, 1, max_steps=STEPS, callbacks=callbacks)
            with suppress(SIGTERMException):
                made.fit(module, regression(shuffle=True), ckpt_path="last" if resume else None)
            return {key: value.tolist() for key, value in module.state_dict().items()}

        return work, 1

    return [state for (state,) in in_forks(*map(site, STOPS))]


def main():
    """Write the frozen run with the installed package, unless it exists."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        fit(folder, resume=False)
        files = {file.relative_to(folder): file.read_bytes() for file in sorted(folder.rglob("*")) if file.is_file()}
        files[Path("weights.json")] = json.dumps(fit(folder, resume=True))
    FILE.parent.mkdir(exist_ok=True)
    with zipfile.ZipFile(FILE, "x", zipfile.ZIP_DEFLATED) as archive:
        for path, content in files.items():
            archive.writestr(str(path), content)
