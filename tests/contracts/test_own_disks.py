"""The same call on all nodes resumes bit for bit, with own disks or a bucket; anything else is one line on all ranks."""

from __future__ import annotations

import os
import shutil
import signal
import warnings

import fsspec
import pytest
import torch
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.checkpoints.whole_files import WholeFiles
from tests.contracts.subjects import with_attention, with_experts
from tests.support.own_disks import Nodes
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, sgd, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow

STEPS = 11
STRATEGIES = {
    "diloco": lambda: dopt.DiLoCoStrategy(4, outer_momentum=0.5, codec=dopt.Int8(), timeout=30),
    "slow_link": lambda: dopt.ReplicaStrategy(plan="slow_link", timeout=30),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2, timeout=30),
    "zeroth_order": lambda: dopt.ZerothOrderStrategy(timeout=30),
    "sharded": lambda: dopt.ShardedStrategy(timeout=30),
    "sharded_file": lambda: dopt.ShardedStrategy(save_distributed_checkpoint=False, timeout=30),
    "sharded_tensor": lambda: dopt.ShardedStrategy(
        split="tensor", layers={"net.0": "colwise", "net.3": "rowwise"}, timeout=30
    ),
    "sharded_nodes": lambda: dopt.ShardedStrategy(between=dopt.plans.diloco(4, outer_momentum=0.5), timeout=30),
    "sharded_experts": lambda: dopt.ShardedStrategy(split="experts", timeout=30),
    "sequence": lambda: dopt.SequenceParallelStrategy(codec=dopt.Int8(stochastic=True), blocks="attention", timeout=30),
}
ADAPT = {"sharded_experts": with_experts, "sequence": with_attention}


def cases(*names):
    return [pytest.param(name, marks=[SHARDS] if name.startswith("sharded") else []) for name in names]


FAMILIES = cases("diloco", "pipeline", "zeroth_order", "sharded")


def net():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))


class Watch(Callback):
    """Notes the first step, and calls ``then`` after step ``at``."""

    def __init__(self, at=None, then=None):
        self.at, self.then, self.first = at, then, None

    def on_train_start(self, trainer, pl_module):
        self.first = trainer.global_step

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.at:
            self.then()


def saver(folder, **options):
    """Every three steps; Lightning 2.4 would also replace ``last.ckpt`` at the end of an epoch."""
    usual = {"every_n_train_steps": 3, "save_last": True, "save_on_train_epoch_end": False}
    return ModelCheckpoint(folder, "{step}", **usual | options)


def train(name, steps, callbacks=(), path=None, devices=1, watch=None):
    """The step that a fit has begun with, and its final weights."""
    torch.manual_seed(5)
    module, watch = Regressor(net, sgd if name == "zeroth_order" else adam), watch or Watch()
    if name in ADAPT:
        ADAPT[name](module)
    options = {"callbacks": [*callbacks, watch], "enable_checkpointing": bool(callbacks), "num_nodes": 2}
    made = trainer(STRATEGIES[name](), devices, max_steps=steps, **options)
    made.fit(module, regression(64, shuffle=True), ckpt_path=path)
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in module.parameters()]
    return watch.first, torch.cat([p.detach().flatten() for p in whole])


def resumes_exactly(name, callbacks, path="last", begins=6, devices=1):
    _, whole = train(name, STEPS, devices=devices)
    first, resumed = train(name, STEPS, callbacks, path, devices)
    assert first == begins
    assert torch.equal(resumed, whole)


def error_of(name, place, path="last"):
    with pytest.raises((ValueError, OSError)) as error:
        train(name, STEPS, [saver(place)], path)
    assert "\n" not in str(error.value)
    return str(error.value)


def own_file(nodes, node):
    (file,) = nodes.disks[node].glob("last.ckpt.replicas/*/*.replica")
    return file


@pytest.fixture
def nodes(tmp_path):
    return Nodes(tmp_path)


def stopped(nodes, name, **options):
    nodes.run(lambda rank: train(name, 7, [saver(nodes.place, **options)], "last"))


@pytest.mark.parametrize("name", cases(*STRATEGIES))
def test_last_resumes_exactly_and_each_disk_keeps_the_newest_saves(name, nodes):
    devices = 2 if name == "sharded_nodes" else 1

    def job(rank):
        assert train(name, 7, [saver(nodes.place)], "last", devices)[0] == 0
        resumes_exactly(name, [saver(nodes.place)], devices=devices)

    nodes.run(job, devices)
    for node in range(2):
        files = nodes.files(node)
        assert {file.split(".ckpt")[0] for file in files} == {"last", "step=9"}
        assert len([file for file in files if "-of-" in file]) == 2 * devices
        assert not [path for path in nodes.disks[node].iterdir() if ".part" in path.name or "step=6" in path.name]
    assert not (nodes.disks[1] / "last.ckpt").is_file()


@pytest.mark.parametrize("name", FAMILIES)
def test_files_travel_when_the_nodes_have_changed_places(name, nodes):
    stopped(nodes, name)
    nodes.disks.reverse()
    nodes.run(lambda rank: resumes_exactly(name, [saver(nodes.place)]))


@pytest.mark.parametrize("name", FAMILIES)
def test_a_copy_of_an_older_main_file_does_not_mislead(name, nodes):
    nodes.run(lambda rank: train(name, 4, [saver(nodes.place)]))
    shutil.copytree(nodes.disks[0], nodes.disks[1], dirs_exist_ok=True)
    stopped(nodes, name)
    nodes.run(lambda rank: resumes_exactly(name, [saver(nodes.place)], str(nodes.place / "last.ckpt")))


def test_a_link_and_names_with_a_metric_of_each_rank(nodes):
    """Each rank's callback has other names; all disks follow those of rank 0."""

    class Ranking(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            module.log("score", float(-trainer.global_step * (1 + trainer.global_rank)))

    def callbacks():
        best = ModelCheckpoint(nodes.place, "{score:.0f}", "score", save_last="link", every_n_train_steps=3)
        return [Ranking(), best]

    nodes.run(lambda rank: train("diloco", 7, callbacks()))
    assert [file.split(".ckpt")[0] for file in nodes.files(1)] == ["score=-6"]
    nodes.run(lambda rank: resumes_exactly("diloco", callbacks()))


@pytest.mark.parametrize("name", FAMILIES)
def test_a_lost_damaged_or_foreign_file_is_named_with_its_node(name, nodes):
    stopped(nodes, name)
    file = own_file(nodes, 1)
    (other,) = nodes.disks[1].glob("step=6.ckpt.replicas/*/*.replica")
    sound = file.read_bytes()

    def job(rank):
        errors = []
        for contents in (sound[:300], other_contents, None):
            if rank == 1:
                file.unlink() if contents is None else file.write_bytes(contents)
            torch.distributed.barrier()
            errors.append(error_of(name, nodes.place))
        return errors

    other_contents = other.read_bytes()
    first, second = nodes.run(job)
    assert first == second
    for error, cause in zip(first, ("cannot read", "belongs to another save", "is missing"), strict=True):
        assert cause in error
        assert "00001-of-00002.replica" in error
        assert "node 1" in error


def test_a_damaged_file_is_replaced_by_the_copy_of_another_node(nodes):
    stopped(nodes, "diloco")
    file = own_file(nodes, 1)
    shutil.copytree(nodes.disks[1], nodes.disks[0], dirs_exist_ok=True)
    file.write_bytes(file.read_bytes()[:300])
    nodes.run(lambda rank: resumes_exactly("diloco", [saver(nodes.place)]))


def test_a_first_node_without_its_disk_does_not_start_from_the_beginning(nodes):
    stopped(nodes, "diloco")
    shutil.rmtree(nodes.disks[0])
    nodes.disks[0].mkdir()

    def job(rank):
        return error_of("diloco", nodes.place), error_of("diloco", nodes.place, str(nodes.place / "last.ckpt"))

    for last, by_name in nodes.run(job):
        assert "last.ckpt is missing on node 0" in last
        assert "last.ckpt does not exist on node 0" in by_name


def test_a_kill_during_the_first_save_starts_from_the_beginning(nodes):
    stopped(nodes, "diloco")
    (nodes.disks[0] / "last.ckpt").unlink()
    own_file(nodes, 0).unlink()
    nodes.run(lambda rank: resumes_exactly("diloco", [saver(nodes.place)], begins=0))


def test_a_full_disk_on_one_node_ends_all_ranks_and_keeps_the_save_before(nodes):
    def job(rank):
        def fill():
            if rank == 1:
                WholeFiles.save_checkpoint = lambda *_, **__: open("/dev/full", "wb", buffering=0).write(b"x")  # noqa: SIM115

        with pytest.raises(OSError, match=r"cannot write .*00001-of-00002.replica on node 1 .*No space left"):
            train("diloco", STEPS, [saver(nodes.place)], watch=Watch(7, fill))

    nodes.run(job)
    nodes.run(lambda rank: resumes_exactly("diloco", [saver(nodes.place)]))


@pytest.mark.parametrize("name", cases("slow_link", "pipeline", "zeroth_order", "sharded", "sequence"))
def test_sigterm_on_one_node_brings_last_up_to_date(name, nodes):
    def stop(rank):
        watch = Watch(2, lambda: rank and os.kill(os.getpid(), signal.SIGTERM))
        with pytest.raises(SIGTERMException):
            train(name, STEPS, [saver(nodes.place, every_n_train_steps=100)], "last", watch=watch)

    nodes.run(stop)
    last = nodes.disks[0] / "last.ckpt"
    step = torch.load(last / "meta.pt" if last.is_dir() else last, weights_only=True)["global_step"]
    assert 2 <= step < STEPS
    nodes.run(lambda rank: resumes_exactly(name, [saver(nodes.place, every_n_train_steps=100)], begins=step))


def test_a_failed_run_does_not_replace_its_complete_checkpoint(nodes):
    class SavesOnErrors(Callback):
        def on_exception(self, trainer, *_):
            trainer.save_checkpoint(nodes.place / "last.ckpt")

    def job(rank):
        with pytest.raises(ZeroDivisionError):
            train("diloco", STEPS, [saver(nodes.place), SavesOnErrors()], watch=Watch(7, lambda: 1 / 0))

    nodes.run(job)
    nodes.run(lambda rank: resumes_exactly("diloco", [saver(nodes.place)]))


@pytest.mark.parametrize("points", [False, True])
def test_validation_on_a_node_without_the_main_file(points, nodes):
    """The main file of ``RestartPoints`` holds no model: each node needs the files of all ranks."""
    callbacks = [RestartPoints(str(nodes.place)) if points else saver(nodes.place, every_n_train_steps=4)]

    def job(rank):
        _, trained = train("diloco", 8, callbacks)
        module = Regressor(net, seed=9)
        made = trainer(STRATEGIES["diloco"](), 1, num_nodes=2)
        made.validate(module, regression(8), str(nodes.place / "last.ckpt"), verbose=False)
        assert torch.equal(torch.cat([p.flatten() for p in module.parameters()]), trained)

    nodes.run(job)


def test_restart_points_on_own_disks(nodes):
    folder = nodes.disks[1] / "last.ckpt.replicas"
    (folder / "2024-backup").mkdir(parents=True)
    (folder / "notes.txt").write_text("mine")

    def job(rank):
        train("diloco", 9, [RestartPoints(str(nodes.place))])
        resumes_exactly("diloco", [RestartPoints(str(nodes.place))], begins=8)

    (nodes.disks[0] / "last.ckpt.replicas").mkdir()
    nodes.run(job)
    assert sorted(path.name[:7] for path in folder.iterdir()) == ["2024-ba", "notes.t", "step=8-"]


@SHARDS
def test_shards_that_were_not_yet_in_place_and_damaged_shards(nodes):
    stopped(nodes, "sharded")
    shard = nodes.disks[1] / "last.ckpt/__1_0.distcp"
    sound = shard.read_bytes()
    shard.write_bytes(sound[:-1] + b"?")
    for error in nodes.run(lambda rank: error_of("sharded", nodes.place)):
        assert "__1_0.distcp has changed since it was written, on node 1" in error
    (nodes.disks[1] / "last.ckpt.part").mkdir()
    (nodes.disks[1] / "last.ckpt.part/__1_0.distcp").write_bytes(sound)
    nodes.run(lambda rank: resumes_exactly("sharded", [saver(nodes.place)]))


@pytest.mark.parametrize("name", [*FAMILIES, *cases("sharded_file"), "restart_points"])
def test_last_at_an_fsspec_address(name, tmp_path):
    for folder in ("bucket", "here"):
        (tmp_path / folder).mkdir()

    class Bucket(DirFileSystem):
        protocol = "bucket"

        def __init__(self, **_):
            super().__init__(str(tmp_path / "bucket"), LocalFileSystem(auto_mkdir=True))

    def callbacks():
        return [RestartPoints("bucket://run") if name == "restart_points" else saver("bucket://run")]

    def job(rank):
        os.environ.update(NODE_RANK=str(rank), LOCAL_RANK="0")
        os.chdir(tmp_path / "here")
        fsspec.register_implementation("bucket", Bucket)
        strategy, begins = ("diloco", 4) if name == "restart_points" else (name, 6)
        train(strategy, 7, callbacks(), "last")
        resumes_exactly(strategy, callbacks(), begins=begins)

    on_ranks(job)
    assert not os.listdir(tmp_path / "here")
    kept = {path.name.split(".ckpt")[0] for path in (tmp_path / "bucket/run").iterdir()}
    assert kept == ({"last"} if name == "restart_points" else {"last", "step=9"})
    assert len(list(tmp_path.glob("bucket/run/last.ckpt.replicas/*"))) == 1
    assert not list(tmp_path.glob("bucket/run/*.part"))


def test_a_path_in_the_home_folder_and_files_without_checksums(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    WholeFiles().save_checkpoint({"x": torch.ones(2)}, "~/model.ckpt")
    assert os.listdir(tmp_path) == ["model.ckpt"]
    if hasattr(torch.serialization, "set_crc32_options"):
        torch.serialization.set_crc32_options(False)
        try:
            WholeFiles().save_checkpoint({"x": torch.ones(2)}, "~/model.ckpt")
        finally:
            torch.serialization.set_crc32_options(True)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        assert WholeFiles().load_checkpoint("~/model.ckpt")["x"].tolist() == [1, 1]


@pytest.mark.parametrize(("number", "raises"), [(22, False), (95, False), (5, True)])
def test_mounts_without_fsync_are_written_to_and_failing_disks_are_not(number, raises, tmp_path, monkeypatch):
    def fsync(_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "fsync", fsync)
    if raises:
        with pytest.raises(OSError, match="Input/output"):
            WholeFiles().save_checkpoint({}, tmp_path / "x.ckpt")
    else:
        WholeFiles().save_checkpoint({}, tmp_path / "x.ckpt")
    assert (tmp_path / "x.ckpt").exists() != raises


# ---------------------------------------------------------------------- machines with other home folders


@pytest.fixture
def homes(tmp_path):
    folders = [tmp_path / "alice", tmp_path / "bob"]
    for folder in folders:
        folder.mkdir()
    return folders


def at_home(homes, job):
    def there(rank):
        os.environ.update(NODE_RANK=str(rank), LOCAL_RANK="0")
        os.chdir(homes[rank])
        return job()

    return on_ranks(there, timeout=100)


def ranks_with_files(home):
    return {int(file.name[:5]) for file in home.glob("**/*.replicas/*/*.replica")}


@pytest.mark.parametrize("name", FAMILIES)
def test_a_relative_folder_is_relative_on_each_machine(homes, name):
    at_home(homes, lambda: train(name, 7, [saver("run")]))
    assert [ranks_with_files(home) for home in homes] == [{0}, {1}]
    at_home(homes, lambda: resumes_exactly(name, [saver("run")]))
    kept = [{folder.name for folder in home.glob("run/*.replicas")} for home in homes]
    assert kept[0] == kept[1]
    assert len(list(homes[1].glob("run/last.ckpt.replicas/*"))) == 1


def test_the_default_folder_and_restart_points_are_on_each_machine(homes):
    def job():
        options = {"callbacks": [saver(None), RestartPoints("points")], "enable_checkpointing": True, "num_nodes": 2}
        made = trainer(STRATEGIES["diloco"](), 1, max_steps=9, default_root_dir=None, **options)
        made.fit(Regressor(), regression(64))

    at_home(homes, job)
    for folder in ("checkpoints", "points"):
        assert [ranks_with_files(home / folder) for home in homes] == [{0}, {1}]


@pytest.mark.parametrize("name", cases("diloco", "sharded"))
def test_files_under_the_path_of_rank_0_are_still_found(homes, name):
    """Earlier releases put them there, on the second machine's own disk."""
    nodes = Nodes(homes[0].parent)
    folders = [nodes.place, homes[1]]

    def from_folder(job):
        return lambda rank: (os.chdir(folders[rank]), job())[1]

    nodes.run(from_folder(lambda: train(name, 7, [saver(nodes.place / "run")])))
    assert ranks_with_files(nodes.disks[1]) == {1}
    nodes.run(from_folder(lambda: resumes_exactly(name, [saver("run")])))
    assert ranks_with_files(homes[1]) == {1}


def test_a_machine_that_cannot_write_is_refused_before_the_first_step(homes):
    (homes[1] / "run").write_text("a file in place of the folder")

    def job():
        watch = Watch()
        with pytest.raises(OSError, match=r"cannot write checkpoints to .*bob/run/a on node 1 .*relative path"):
            train("diloco", 7, [saver("run/a")], watch=watch)
        return watch.first

    assert at_home(homes, job) == [None, None]
