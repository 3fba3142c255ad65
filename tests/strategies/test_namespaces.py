"""Projects that import ``pytorch_lightning`` instead of ``lightning``."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch

import lightning_dopt
from tests.support.forked import Forked

pytestmark = [
    pytest.mark.skipif(find_spec("pytorch_lightning") is None, reason="needs the package pytorch_lightning"),
    pytest.mark.timeout(400),  # imports take their time where processes share few cores
]

SCRIPT = """
import sys
import lightning_dopt
import pytorch_lightning
import torch
from torch.utils.data import DataLoader, TensorDataset

class Module(pytorch_lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch, batch_idx):
        return self.layer(batch[0]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

    def on_train_end(self):
        if self.trainer.is_global_zero:
            strategy = type(self.trainer.strategy).__name__
            print(strategy, self.trainer.global_step, "lightning.pytorch" in sys.modules, flush=True)

trainer = pytorch_lightning.Trainer(
    strategy="gossip_notebook", accelerator="cpu", devices=2, max_steps=3, logger=False, enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Module(), DataLoader(TensorDataset(torch.ones(16, 2)), 2))
"""


LATE = """
import lightning_dopt
import pytorch_lightning
pytorch_lightning.Trainer(strategy={}, accelerator="cpu", devices=2)
"""


@pytest.mark.slow
@pytest.mark.parametrize("has_import", [True, False])
def test_a_project_on_pytorch_lightning_trains(has_import: bool, tmp_path: Path) -> None:
    script = tmp_path / "project.py"
    script.write_text(SCRIPT)
    paths = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
    command, environment = [sys.executable, str(script)], {**os.environ, "PYTHONPATH": paths}
    if not has_import:
        script.write_text(SCRIPT.replace("import lightning_dopt", ""))
        command = [sys.executable, "-m", "lightning_dopt_command", "run", "--", *command]
    done = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=tmp_path)
    assert "GossipStrategy 3 False" in done.stdout, done.stderr[-3000:]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["'powersgd'", "lightning_dopt.GossipStrategy()"])
def test_the_other_package_is_told_what_to_do(strategy: str, tmp_path: Path) -> None:
    """In a fork of this process, which has imported ``lightning``."""
    script = tmp_path / "project.py"
    script.write_text(LATE.format(strategy))
    with open(tmp_path / "log", "w") as log:
        assert Forked([sys.executable, script], cwd=tmp_path, stdout=log, stderr=log).wait() != 0
    last = (tmp_path / "log").read_text().splitlines()[-1]
    assert "builds on 'lightning'" in last
    assert "DOPT_LIGHTNING=pytorch_lightning" in last


def in_new_interpreter(program: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "library.py").write_text("from pytorch_lightning import Callback, Trainer")
    (folder / "unified.py").write_text("from lightning import Fabric, Trainer")
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, env=environment, cwd=folder)


ORDERS = {
    "a name in a library's Trainer": """
import lightning_dopt
import library
assert type(library.Trainer(strategy="gossip", accelerator="cpu").strategy) is lightning_dopt.GossipStrategy
""",
    "an object in a library's Trainer": """
import lightning_dopt
import library
library.Trainer(strategy=lightning_dopt.GossipStrategy(), accelerator="cpu")
""",
    "a module before the package": """
from lightning_dopt.strategies import NAMES
from pytorch_lightning import Trainer
import lightning_dopt
assert lightning_dopt.strategies.NAMES is NAMES
Trainer(strategy=NAMES["gossip"](), accelerator="cpu")
""",
    "a library imports lightning": """
import lightning_dopt
import pytorch_lightning
import unified
pytorch_lightning.Trainer(strategy="gossip", accelerator="cpu")
""",
    "a library imports pytorch_lightning": """
import lightning_dopt
import library
import unified
unified.Fabric(strategy="gossip", accelerator="cpu")
unified.Trainer(strategy="gossip", accelerator="cpu")
""",
    "a module of the package": """
from lightning_dopt.sync.schedules import Every
from lightning_dopt import *
assert Sync(when=Every(2))
""",
    "pickled components": """
import lightning_dopt
import torch
with open("codec.pt", "rb") as file:
    assert torch.load(file) == lightning_dopt.Int8()
assert torch.load.__wrapped__ is torch.serialization.load
""",
    "a component with an earlier path": """
import io
import zipfile
import lightning_dopt
import torch
from tests.releases.archives import FROZEN
stored = torch.load(io.BytesIO(zipfile.ZipFile(FROZEN / "format0" / "states.zip").read("states.pt")))
plan = torch.load(io.BytesIO(bytes(stored["pickles"]["schedules"].tolist())), weights_only=False)
assert plan.syncs[0].when == lightning_dopt.Until(4, lightning_dopt.Every(2))
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
def test_the_package_may_be_imported_first(order: str, tmp_path: Path) -> None:
    torch.save(lightning_dopt.Int8(), tmp_path / "codec.pt")
    done = in_new_interpreter(ORDERS[order], tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.slow
def test_an_old_lightning_is_named(tmp_path: Path) -> None:
    (tmp_path / "pytorch_lightning.py").write_text("__version__ = '2.1.2'")
    last = in_new_interpreter("import pytorch_lightning, lightning_dopt", tmp_path).stderr.splitlines()[-1]
    assert last.startswith("ImportError")
    assert "pytorch_lightning 2.4 or later, and found 2.1.2" in last
