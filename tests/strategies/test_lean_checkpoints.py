"""Each tensor is on a disk once, and the run still resumes bit for bit."""

from __future__ import annotations

import shutil
import threading
import time
import weakref
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

import lightning_dopt as dopt
from benchmarks.engine.scale.allocations import Allocations
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.checkpoints import references, tensors, whole_files
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.export.mean_model import mean_checkpoint
from tests.support.own_disks import Nodes
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer
from tests.support.wide_model import COPY, wide

pytestmark = pytest.mark.slow


def frozen():
    net = wide()
    net[2].requires_grad_(False)
    return net


def diloco(**options):
    return dopt.DiLoCoStrategy(4, outer_momentum=0.5, codec=dopt.Int8(), timeout=30, **options)


def copies(folder):
    return sum(file.stat().st_size for file in Path(folder).rglob("*") if file.is_file()) / COPY


def train(strategy, steps, folder=None, path=None, module=None, callbacks=(), every=None, **options):
    torch.manual_seed(5)
    module = module or Regressor(wide, adam)
    saver = [ModelCheckpoint(folder, "{step}", every_n_train_steps=every or steps)] if folder else []
    made = trainer(strategy, max_steps=steps, callbacks=[*saver, *callbacks], **options)
    made.fit(module, regression(64, shuffle=True), ckpt_path=path)
    return flat(module)


# the main file has the weights and rank 0's two moments
SIZES = {
    "mean": (lambda: dopt.ReplicaStrategy(dopt.Sync(what="gradients")), wide, 4, 3),
    "residuals": (lambda: dopt.CompressedDDPStrategy(dopt.Int8()), wide, 4, 3 + 2),
    "end of a round": (diloco, wide, 4, 3 + 2 + 1 + 2),  # rank 1's moments, outer momentum, residuals
    "within a round": (diloco, wide, 5, 3 + 2 + 1 + 2 + 2 + 1),  # and the replicas and the anchor
    "frozen": (diloco, frozen, 5, 1),
}


def test_each_tensor_is_stored_once_and_the_run_resumes_exactly(tmp_path):
    def job(rank):
        for name, (strategy, net, step, _) in SIZES.items():
            train(strategy(), step, tmp_path / name, module=Regressor(net, adam))
            whole = train(strategy(), 9, module=Regressor(net, adam))
            path = tmp_path / name / f"step={step}.ckpt"
            assert torch.equal(train(strategy(), 9, path=path, module=Regressor(net, adam, seed=7)), whole), name

    on_ranks(job)
    for name, (_, _, step, expected) in SIZES.items():
        assert expected < copies(tmp_path / name) < expected + 0.5, name
        state = torch.load(tmp_path / name / f"step={step}.ckpt", weights_only=True)["state_dict"]
        assert all(t.untyped_storage().nbytes() == t.nbytes for t in state.values())


def test_restart_points_store_each_tensor_once_for_resuming_validating_and_export(tmp_path):
    def job(rank):
        for name, net in (("wide", wide), ("frozen", frozen)):
            path, points = tmp_path / name / "last.ckpt", RestartPoints(str(tmp_path / name))
            mean = train(diloco(), 8, module=Regressor(net, adam), callbacks=[points], enable_checkpointing=True)
            whole = train(diloco(), 13, module=Regressor(net, adam))
            assert torch.equal(train(diloco(), 13, path=path, module=Regressor(net, adam, seed=7)), whole), name
            validated, exported = Regressor(net, adam, seed=7), Regressor(net, adam, seed=7)
            trainer(diloco()).validate(validated, regression(8), ckpt_path=path, verbose=False)
            exported.load_state_dict(mean_checkpoint(str(path))["state_dict"])
            assert torch.equal(flat(validated), mean), name
            assert torch.equal(flat(exported), mean), name

    on_ranks(job)
    assert 8 < copies(tmp_path / "wide") < 8.5  # weights, outer momentum; each rank's moments and residual
    assert 1 < copies(tmp_path / "frozen") < 1.5


def test_resuming_frees_the_main_file_and_the_loaded_weights_early(tmp_path):
    """Rank 1's file is as large as the main file, and needs nothing of it."""

    class Notes(Callback):
        def on_load_checkpoint(self, trainer, module, checkpoint):
            self.weights = weakref.ref(checkpoint["state_dict"]["net.2.weight"].untyped_storage())

        def on_fit_start(self, *_):
            self.freed = self.weights() is None

    def job(rank):
        train(dopt.LocalSGDStrategy(4), 5, tmp_path)
        load, read, held = whole_files.WholeFiles.load_checkpoint, [], []

        def noted(*args, **kwargs):
            held.append(sum(moment() is not None for moment in read))
            state = load(*args, **kwargs)
            if (moment := state["optimizer_states"][0]["state"][2]["exp_avg"]) is not None:
                read.append(weakref.ref(moment.untyped_storage()))
            return state

        whole_files.WholeFiles.load_checkpoint = noted
        train(dopt.LocalSGDStrategy(4), 6, path=tmp_path / "step=5.ckpt", callbacks=[notes := Notes()])
        return held, notes.freed

    assert on_ranks(job) == [([0, 1], True), ([0, 0], True)]


def test_a_rank_does_not_hold_its_own_file_while_it_reads_a_large_one_of_another(tmp_path):
    """Within a round rank 0's file has the anchor, the outer momentum and the message in flight for both."""

    def job(rank):
        whole = train(dopt.SlowLinkStrategy(4), 11)
        train(dopt.SlowLinkStrategy(4), 6, tmp_path)
        load, read, held = whole_files.WholeFiles.load_checkpoint, [], []

        def noted(*args, **kwargs):
            held.append(sum(weight() is not None for weight in read))
            state = load(*args, **kwargs)
            read.append(weakref.ref(state["state_dict"]["net.2.weight"].untyped_storage()))
            return state

        whole_files.WholeFiles.load_checkpoint = noted
        assert torch.equal(train(dopt.SlowLinkStrategy(4), 11, path=tmp_path / "step=6.ckpt"), whole)
        return held

    assert on_ranks(job)[1] == [0, 0, 0, 0]  # main file, own file, rank 0's, own file again


def test_a_save_of_equal_replicas_copies_nothing_and_reads_each_tensor_once_for_its_files(tmp_path):
    class Saves(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 3:
                self.read, digest_each = 0, references.digest_each

                def noted(stamped):
                    pairs = list(stamped)
                    self.read += sum(data.nbytes for data, _ in pairs)
                    return digest_each(pairs)

                references.digest_each = noted
                with Allocations() as self.counted:
                    trainer.save_checkpoint(tmp_path / "equal.ckpt")

    def job(rank):
        train(dopt.ReplicaStrategy(dopt.Sync(what="gradients")), 4, callbacks=[saves := Saves()])
        assert saves.counted.peak["cpu"] < COPY / 4
        assert saves.read == pytest.approx(3 * COPY, rel=0.05)

    on_ranks(job)


def test_the_main_file_is_written_while_other_ranks_write_and_named_only_if_they_succeed(tmp_path):
    path, part = tmp_path / "run.ckpt", tmp_path / "run.ckpt.part"

    class Saves(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 3:
                trainer.save_checkpoint(path)
            if trainer.global_step == 5:
                self.full = True
                with pytest.raises(
                    OSError, match=r"cannot write \S*00001-of-00002.replica on node 0 \S*: \[Errno 28\] No space left$"
                ):
                    trainer.save_checkpoint(path)

    def job(rank):
        saves, write = Saves(), whole_files._write

        def late(state, file):
            deadline = time.monotonic() + 20
            while rank == 1 and not part.exists():
                assert time.monotonic() < deadline
                time.sleep(0.01)
            if rank == 1 and hasattr(saves, "full"):
                raise OSError(28, "No space left")
            assert hasattr(saves, "full") or not path.exists()
            write(state, file)

        whole_files._write = late
        whole = train(diloco(), 7, callbacks=[saves])
        assert torch.equal(train(diloco(), 7, path=path), whole)

    on_ranks(job)
    assert torch.load(path, weights_only=True)["global_step"] == 3
    assert not part.exists()


def test_each_disk_is_complete_and_tensors_travel_when_ranks_move(tmp_path):
    nodes = Nodes(tmp_path)

    def mean():
        return dopt.ReplicaStrategy(dopt.Sync(what="gradients"), timeout=30)

    def resumes(rank):
        options = {"devices": 2, "num_nodes": 2}
        assert torch.equal(train(mean(), 4, path=nodes.place / "step=2.ckpt", **options), train(mean(), 4, **options))

    nodes.run(lambda rank: train(mean(), 2, nodes.place, devices=2, num_nodes=2), 2)
    assert [int(copies(disk)) for disk in nodes.disks] == [3, 3]
    nodes.disks.reverse()
    nodes.run(resumes, 2)


def test_a_main_file_that_was_edited_is_refused_in_one_line(tmp_path):
    path = tmp_path / "step=4.ckpt"

    def job(rank):
        train(diloco(), 4, tmp_path)
        if rank == 0:
            state = torch.load(path, weights_only=True)
            state["state_dict"]["net.2.weight"][0, 0] += 1
            torch.save(state, path)
        torch.distributed.barrier()
        with pytest.raises(ValueError, match=r"has changed since it was written.*from the main file alone$"):
            train(diloco(), 5, path=path)
        if rank == 0:
            shutil.rmtree(f"{path}.replicas")
        torch.distributed.barrier()
        train(diloco(), 5, path=path)

    on_ranks(job)


class Renames(Regressor):
    """Saves its weights under other names, some of them as copies."""

    def on_save_checkpoint(self, checkpoint):
        state = checkpoint["state_dict"]
        checkpoint["state_dict"] = {f"model.{k}": v.clone() if "bias" in k else v for k, v in state.items()}

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {k.removeprefix("model."): v for k, v in checkpoint["state_dict"].items()}


class Drops(TorchCheckpointIO):
    """Leaves the optimizer out of the main file."""

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint if "replicas" in str(path) else checkpoint | {"optimizer_states": []}, path)


def test_hooks_that_rename_weights_and_plugins_that_drop_tensors(tmp_path):
    def job(rank):
        whole = train(diloco(), 9)
        for name, io in {"plain": lambda: None, "drops": Drops}.items():
            made = trainer(diloco(checkpoint_io=io()), max_steps=6, callbacks=[ModelCheckpoint(tmp_path, name)])
            torch.manual_seed(5)
            made.fit(Renames(wide, adam), regression(64, shuffle=True))
            made.save_checkpoint(tmp_path / f"{name}-after.ckpt")
            for path in (tmp_path / f"{name}.ckpt", tmp_path / f"{name}-after.ckpt"):
                assert torch.equal(train(diloco(), 9, path=path, module=Renames(wide, adam)), whole), path

    on_ranks(job)


def test_a_state_dict_that_is_not_saved_keeps_the_mean():
    class Takes(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 2:
                self.state = trainer.strategy.lightning_module_state_dict()
                self.then = copied(self.state)

    def job(rank):
        train(diloco(), 3, callbacks=[takes := Takes()])
        torch.testing.assert_close(dict(takes.state), takes.then, rtol=0, atol=0)

    on_ranks(job)


def test_training_continues_while_all_files_are_written_in_the_background(tmp_path):
    """Rank 1's disk stands still until a later step, and fails at the second save."""

    def job(rank):
        later, write = threading.Event(), whole_files._write

        def slow(state, path):
            if rank == 1:
                assert later.wait(20)
                if "step=8" in path:
                    raise OSError(28, "No space left")
            write(state, path)

        class Releases(Callback):
            def on_train_batch_end(self, trainer, *_):
                if trainer.global_step == 6:
                    assert not (tmp_path / "step=4.ckpt").exists()
                    torch.distributed.barrier()
                    later.set()

        whole_files._write = slow
        with pytest.raises(OSError, match="No space left"):
            train(diloco(checkpoint_io=AsyncCheckpointIO()), 8, tmp_path, callbacks=[Releases()], every=4)

    def resume(rank):
        assert torch.equal(train(diloco(), 9, path=tmp_path / "step=4.ckpt"), train(diloco(), 9))

    on_ranks(job)
    assert not (tmp_path / "step=8.ckpt").exists()
    on_ranks(resume)


def test_references_keep_layouts_and_ties_and_share_no_other_memory(tmp_path):
    image = torch.randn(4, 8, 4, 4).contiguous(memory_format=torch.channels_last)
    vector, small = torch.randn(512), torch.randn(3)
    main = {"image": image.clone(), "vector": vector.clone(), "zeros": torch.zeros(512, dtype=torch.int32)}
    own = {
        "tied": (image, image),
        "flat": torch.cat([small, vector, torch.randn(515)]),
        "zeros": [torch.zeros(512), torch.zeros(512)],
        "vectors": {0: vector, 1: vector.clone()},
        "callback": {"secret": vector.clone()},
    }
    contents = references.Contents(own, {1030: [3, 512, 515]})
    stored = contents.without({references.MAIN: references.Contents(main).digests})
    assert sum(t.numel() for _, t in tensors.found(stored)) == 3 + 515 + 512 + 512
    torch.save(tensors.separated(stored), tmp_path / "own")
    completion = references.Completion(torch.load(tmp_path / "own", weights_only=True))
    assert not completion.complete
    completion.take(main)
    again = completion.state()
    torch.testing.assert_close(again, own, rtol=0, atol=0, check_stride=True)
    places = [t.untyped_storage().data_ptr() for _, t in tensors.found(again)]
    assert len(set(places)) == len(places) - 1


def test_a_last_round_sends_no_mean_and_a_save_after_it_resumes_exactly(tmp_path):
    def strategy():
        return dopt.SlowLinkStrategy(4, state_dtype="bfloat16", last_round=True, evaluate="anchor")

    def job(rank):
        torch.manual_seed(5)
        made, module = trainer(strategy(), max_steps=7), Regressor(wide, adam)
        made.fit(module, regression(64, shuffle=True))
        assert made.strategy.world.ledger.total < COPY / 2  # four fragments in four bits
        made.save_checkpoint(tmp_path / "end.ckpt")
        assert torch.equal(train(strategy(), 10, path=tmp_path / "end.ckpt"), train(strategy(), 10))
        return flat(module)

    assert torch.equal(*on_ranks(job))
