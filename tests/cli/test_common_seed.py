"""The launchers give a script without a seed the same random numbers on all machines, until it trains."""

import json
import random
import re
import shutil
import sys
from pathlib import Path

import pytest

from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Checksum
from tests.support.hosted_commands import ROOT, python, until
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


DRAWS = python("import random; print('drawn', random.random(), flush=True); until('end')")
OF_EARLIER_RELEASES = f"drawn {random.Random(29_600_417).random()}\n"


def drawn(started):
    until(lambda: re.search("drawn .*\n", started.said))
    return re.search("drawn .*\n", started.said)[0]


def ended(*started):
    for each in started:
        each.process.terminate()
        each.status()


@pytest.mark.slow
def test_each_run_has_its_own_seed_which_outlasts_its_invitation_and_its_host(machines):
    host = machines.host(*DRAWS)
    guest = machines.join("a/invitation", *DRAWS)
    first = drawn(host)
    assert drawn(guest) == first != OF_EARLIER_RELEASES
    ended(guest, host)
    Path("a/identity.pem").unlink()
    for folder in "abc":
        host = machines.host(*DRAWS, folder=folder)
        assert (drawn(host) == first) == (folder != "c")
        ended(host)


@pytest.mark.slow
def test_a_host_of_an_earlier_release_keeps_its_seed_and_gives_it_to_a_new_machine(machines):
    ended(machines.host(*DRAWS))
    Path("a/seed").unlink()
    host = machines.host(*DRAWS)
    assert drawn(host) == drawn(machines.join("a/invitation", *DRAWS)) == OF_EARLIER_RELEASES


@pytest.mark.slow
def test_runs_without_a_host_have_their_own_seeds_too(machines):
    def start(run, folder):
        Path(run).mkdir(exist_ok=True)
        started = machines.start("join", run, "--dir", folder, *DRAWS)
        line = drawn(started)
        ended(started)
        return line

    assert start("one", "a") == start("one", "b") != start("other", "a")


TRAINS = """
import random, sys
print("drawn", random.random(), flush=True)
from tests.support.trainer_tools import Regressor, regression, trainer
trainer("slow_link", 1, max_steps=int(sys.argv[1])).fit(Regressor(), regression())
"""


def trained(machines, address, folder, steps, warns=False):
    """Return what each start of the command has drawn."""
    command = ["--", sys.executable, "-c", TRAINS, steps]
    started = machines.start("join", address, "--dir", folder, *command, variables={"PYTHONPATH": str(ROOT)})
    assert started.status(300) == 0, started.said
    assert "Traceback" not in started.said
    assert ("began with another seed" in started.said) == warns
    return re.findall("drawn .*\n", started.said)


def remove_stored_seed():
    stored = Path("run", log.RUN)
    manifest = json.loads(Checksum().unwrap(log.RUN, stored.read_bytes()))
    del manifest["manifest"]["seed"]
    stored.write_bytes(Checksum().wrap(log.RUN, json.dumps(manifest).encode()))


@pytest.mark.slow
def test_a_shared_folder_has_its_seed_under_any_path(machines):
    def first_draw(address, folder):
        started = machines.start("join", address, "--dir", folder, *DRAWS)
        line = drawn(started)
        ended(started)
        return line

    Path("run").mkdir()
    Path("mount").symlink_to("run")
    before = first_draw("mount", "b")
    assert trained(machines, "run", "a", 4) == [before] == [first_draw("mount", "c")]

    remove_stored_seed()
    assert first_draw("run", "d") == OF_EARLIER_RELEASES

    for entry in Path("run").iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    assert first_draw("run", "d") == before != OF_EARLIER_RELEASES


@pytest.mark.slow
def test_at_a_bucket_the_address_gives_the_seed_and_no_command_starts_twice(machines):
    def first_draw(address, folder):
        started = machines.start("join", address, "--dir", folder, *DRAWS)
        line = drawn(started)
        ended(started)
        return line

    bucket = Path("run").absolute().as_uri()  # the launcher reads no address with a scheme
    (of_run,) = trained(machines, bucket, "a", 4)
    assert first_draw(bucket, "a") == first_draw(f"{bucket}/", "b") == of_run != first_draw(f"{bucket}2", "c")

    remove_stored_seed()
    assert trained(machines, bucket, "d", 8, warns=True) == [of_run]
    assert first_draw(bucket, "d") == OF_EARLIER_RELEASES


SPLITS = """
import sys
from torch.utils.data import DataLoader, TensorDataset, random_split
from tests.support.drawn_scripts import rows
from tests.support.trainer_tools import Regressor, trainer

class Model(Regressor):
    def loss(self, batch):
        return super().loss(batch[:2])

parts = random_split(rows(), [144, 48])
if sys.argv[2] == "copies":
    parts = [TensorDataset(*rows()[part.indices]) for part in parts]
loaders = [DataLoader(part, 16) for part in parts]
trainer("slow_link", 1, max_steps=int(sys.argv[1]), limit_val_batches=1.0).fit(Model(), *loaders)
"""


@pytest.mark.slow
@pytest.mark.parametrize("parts", ["subsets", "copies"])
def test_a_split_by_another_seed_than_that_of_a_bucket_is_refused_once(machines, parts):
    def join(folder, steps):
        command = ["--", sys.executable, "-c", SPLITS, steps, parts]
        return machines.start("join", bucket, "--dir", folder, *command, variables={"PYTHONPATH": str(ROOT)})

    bucket = Path("run").absolute().as_uri()
    assert join("a", 18).status(300) == 0
    # As if the run had begun at another address, or under an earlier release.
    Path("run").rename("moved")
    bucket = Path("moved").absolute().as_uri()
    newcomer = join("b", 45)
    assert newcomer.status(300) == 1
    assert "began with another seed" in newcomer.said
    assert "let them split equally ordered data with one seed" in newcomer.said.rpartition("began with")[2]
    again = join("b", 72)
    assert again.status(300) == 0, again.said
    assert "began with another seed" not in again.said
