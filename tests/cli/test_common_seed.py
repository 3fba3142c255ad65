"""The launchers give a script without a seed the same random numbers on all machines, until it trains."""

import json
import sys
from pathlib import Path

import pytest

from tests.support.hosted_commands import ROOT
from tests.support.hosted_commands import machines as machines

SCRIPT = """
import json, os, random, subprocess, sys
import numpy as np, torch
from lightning.pytorch import LightningModule, Trainer

def draws():
    return [random.random(), np.random.rand(), torch.rand(()).item()]

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.tensor(draws(), dtype=torch.float32) for _ in range(8))

class Model(LightningModule):
    def setup(self, stage):
        self.layer = torch.nn.Linear(3, 1)
        seen["split"] = [*draws(), hash("name")]

    def training_step(self, batch):
        seen.setdefault("batch", batch[0].tolist())
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

seen = {"helpers": [subprocess.check_output([sys.executable, "-c", "import random; print(random.random())"], text=True)]}
trainer = Trainer(strategy="slow_link", accelerator="cpu", max_steps=4, logger=False, enable_checkpointing=False)
trainer.fit(Model(), torch.utils.data.DataLoader(Stream(), 2))
with open(os.path.join(os.environ["DOPT_DIR"], "seen"), "w") as file:
    json.dump(seen, file)
"""
OWN_SEED = "import random; random.seed(3); import numpy.random, os; print('drawn', random.random())"


@pytest.mark.slow
def test_machines_split_alike_and_then_draw_by_themselves(machines, monkeypatch):
    # An earlier test may have left it, and Lightning would seed the script with it.
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)
    Path("train.py").write_text(SCRIPT)
    command, variables = ["--", sys.executable, "train.py"], {"PYTHONPATH": str(ROOT)}
    host = machines.host("--machines", 2, *command, variables=variables)
    other = machines.join("a/invitation", *command, variables=variables)
    assert (other.status(300), host.status(300)) == (0, 0), host.said + other.said
    first, second = (json.loads(Path(folder, "seen").read_text()) for folder in "ab")
    assert first["split"] == second["split"]
    assert not set(first["batch"]) & set(second["batch"])
    assert first["helpers"] != second["helpers"]


@pytest.mark.slow
def test_a_seed_of_the_script_stays(machines):
    host = machines.host("--", sys.executable, "-c", OWN_SEED)
    host.says("drawn 0.23796462709189137")
