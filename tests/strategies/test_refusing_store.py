"""Checkpoints at an address that fails: each request of a save and of a removal in turn, in each way."""

from __future__ import annotations

import errno
import io
import itertools
import os
import pickle
import re
import tempfile
import uuid
import warnings
from collections.abc import MutableMapping
from contextlib import nullcontext, suppress
from datetime import datetime
from unittest import mock
from urllib.parse import quote, unquote

import fsspec
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

import lightning_dopt as dopt
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.export import export_checkpoint
from lightning_dopt.outer import Nesterov
from lightning_dopt.strategies.asynchronous.runtime import Count, HubRule, LocalSteps
from tests.contracts.subjects import lighthouse
from tests.support.full import FULL, strided
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, sgd, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow
ERRORS = {"denied": errno.EACCES, "not found": errno.ENOENT, "full": errno.ENOSPC}
FAULTS = [*ERRORS, "cut short", "dropped"]
LAST, OLD, NEW = (f"failing://run/{name}.ckpt" for name in ("last", "old", "new"))


class Failing(fsspec.AbstractFileSystem):
    """Objects in memory. The requests with numbers in ``when`` fail; only a write can be full, cut short or dropped."""

    protocol, cachable = "failing", False
    objects, fault, when, requests = {}, "", (), 0

    def _fails(self, writes):
        Failing.requests += 1
        if Failing.requests not in self.when or not (writes or self.fault in ("denied", "not found")):
            return False
        if self.fault in ERRORS:
            raise OSError(ERRORS[self.fault], self.fault)
        return True

    def pipe_file(self, path, value, **_):
        path = self._strip_protocol(path)
        if not self._fails(writes=True):
            self.objects[path] = bytes(value), uuid.uuid4()
        elif self.fault == "cut short":
            self.objects[path] = bytes(value[: len(value) // 2]), uuid.uuid4()

    def _content(self, path):
        self._fails(writes=False)
        if (found := self.objects.get(self._strip_protocol(path))) is None:
            raise FileNotFoundError(path)
        return found[0]

    def cp_file(self, source, path, **_):
        self.pipe_file(path, self._content(source))

    def rm(self, path, recursive=False, **_):
        for key in list(self.objects) if not self._fails(writes=True) else ():
            if f"{key}/".startswith(f"{self._strip_protocol(path)}/"):
                del self.objects[key]

    def _open(self, path, mode="rb", **_):
        if mode == "rb":
            return io.BytesIO(self._content(path))

        class Upload(io.BytesIO):
            commit = discard = staticmethod(lambda: None)

            def __exit__(file, *_):  # noqa: N805
                self.pipe_file(path, file.getvalue())

        return Upload()

    def cat_file(self, path, start=None, end=None, **_):
        return self._content(path)[start:end]

    def info(self, path, **_):
        self._fails(writes=False)
        if found := self.objects.get(path := self._strip_protocol(path)):
            return {"name": path, "type": "file", "size": len(found[0]), "tag": found[1]}
        if any(key.startswith(f"{path}/") for key in self.objects):
            return {"name": path, "type": "directory", "size": 0}
        raise FileNotFoundError(path)

    def ls(self, path, detail=False, **_):
        self._fails(writes=False)
        folder = f"{self._strip_protocol(path)}/"
        return sorted({folder + key[len(folder) :].split("/")[0] for key in self.objects if key.startswith(folder)})

    def modified(self, path):
        return datetime(2000, 1, 1)


class Shared(MutableMapping):
    """Objects that several ranks see, each in a file."""

    def __init__(self, folder):
        self.folder = folder

    def __getitem__(self, key):
        try:
            return pickle.loads((self.folder / quote(key, safe="")).read_bytes())
        except FileNotFoundError:
            raise KeyError(key) from None

    def __setitem__(self, key, value):
        (part := self.folder / f".{os.getpid()}").write_bytes(pickle.dumps(value))
        part.replace(self.folder / quote(key, safe=""))

    def __delitem__(self, key):
        (self.folder / quote(key, safe="")).unlink(missing_ok=True)

    def __iter__(self):
        return iter([unquote(name) for name in os.listdir(self.folder) if not name.startswith(".")])

    def __len__(self):
        return len(list(iter(self)))


def stored():
    """The objects, once all ranks have done their part."""
    dist.barrier()
    objects = dict(Failing.objects)
    dist.barrier()
    return objects


def restore(objects):
    dist.barrier()
    if dist.get_rank() == 0:
        Failing.objects.clear()
        Failing.objects.update(objects)
    dist.barrier()


def new_site(folder):
    """A run of its own for each fit: one that has ended would not train again."""
    return dopt.SiteStrategy(tempfile.mkdtemp(dir=folder), dopt.plans.diloco(1, outer_momentum=0.0, nesterov=False))


STRATEGIES = {
    "replica": lambda: dopt.DiLoCoStrategy(2, outer_momentum=0.5),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2),
    "zeroth_order": dopt.ZerothOrderStrategy,
    "sharded": dopt.ShardedStrategy,
    "sharded_file": lambda: dopt.ShardedStrategy(save_distributed_checkpoint=False),
    "async_gossip": dopt.AsyncGossipStrategy,
    "async_local": lambda: dopt.AsyncLocalStrategy(  # a hub that waits for all repeats its runs
        HubRule(Count(dist.get_world_size(), wait=True), outer=Nesterov(0.7, 0.5)), LocalSteps(1)
    ),
    "elastic": lambda lighthouse: dopt.ElasticStrategy(dopt.plans.diloco(2, outer_momentum=0.5), 1, 0, lighthouse),
    "sites": new_site,
}
ON_TWO_RANKS = ("replica", "pipeline", "zeroth_order", "sharded", "async_local")


def fit(name, callbacks, path=None, steps=4, given=(), **options):
    """The step that a fit has begun with, and its final weights."""
    fsspec.register_implementation("failing", Failing, clobber=True)
    torch.manual_seed(0)
    module, began = Regressor(optimizer=sgd if name == "zeroth_order" else adam), []
    module.on_train_start = lambda: began.append(module.global_step)
    made = trainer(STRATEGIES[name](*given), dist.get_world_size(), max_steps=steps, callbacks=callbacks, **options)
    made.fit(module, regression(), ckpt_path=path)
    return began[0], [(p.full_tensor() if hasattr(p, "full_tensor") else p).tolist() for p in module.parameters()]


class Table(Callback):
    """Saves at step 2. At step 3 it replaces that state, once for each rank, request and fault, and keeps the distinct outcomes."""

    def __init__(self, stride):
        self.stride, self.outcomes = stride, {}

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2:
            trainer.save_checkpoint(LAST)
            trainer.save_checkpoint(OLD)
        if trainer.global_step != 3:
            return
        before = stored()
        self.replace(trainer, before, "", ())
        requests = [(rank, k + 1) for rank, count in enumerate(gathered(Failing.requests)) for k in range(count)]
        cases = list(itertools.product(requests, FAULTS, (1, 10**6) if FULL else (1,)))
        for (rank, first), fault, length in strided(cases, self.stride):
            when = range(first, first + length) if rank == trainer.global_rank else ()
            told = self.replace(trainer, before, fault, when)
            assert set(gathered(told)) == {told}, "all ranks learn of a save that has failed"
            after = stored()
            files = ((re.sub("-[0-9a-f]{8}", "", k), len(v[0]) // 4096, v == before.get(k)) for k, v in after.items())
            self.outcomes[(told, *sorted(files))] = after

    def replace(self, trainer, before, fault, when):
        """Return the checkpoints that were saved without an error."""
        restore(before)
        Failing.fault, Failing.when, Failing.requests = fault, when, 0
        saved = []
        with suppress(OSError):
            for path in (LAST, NEW):
                trainer.save_checkpoint(path)
                saved.append(path)
        if NEW in saved:
            trainer.strategy.remove_checkpoint(OLD)
            trainer.strategy.store.sweep()
        Failing.when = ()
        return tuple(saved)


def gathered(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def rows():
    """With the stride through the cases, which has no common factor with the number of faults. Saves of shards are slow."""
    for name, ranks in [*((name, 1) for name in STRATEGIES), *((name, 2) for name in ON_TWO_RANKS)]:
        stride = 1 if ranks == 1 and name in ("replica", "pipeline", "zeroth_order") else 7
        stride = (17 if ranks == 1 else 31) if name.startswith("sharded") else stride
        marks = [SHARDS] * name.startswith("sharded")
        yield pytest.param(name, ranks, stride, marks=marks, id=name + "-two_ranks" * (ranks - 1))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("name", "ranks", "stride"), list(rows()))
def test_whichever_request_fails_the_last_good_state_resumes_exactly(name, ranks, stride, tmp_path):
    if name in ("elastic", "sites"):
        pytest.importorskip("torchft" if name == "elastic" else "safetensors")

    def job(rank):
        Failing.objects = Shared(tmp_path) if ranks > 1 else {}
        with lighthouse(tmp_path) if name == "elastic" else nullcontext({}) as options:
            check([tmp_path] if name == "sites" else list(options.values()))

    def check(given):
        table = Table(stride)
        _, straight = fit(name, [table], given=given)
        assert {saved for saved, *_ in table.outcomes} == {(), (LAST,), (LAST, NEW)}
        checked = set()
        for (saved, *files), objects in table.outcomes.items():
            for path in (LAST, NEW if NEW in saved else OLD):
                own = (path in saved, *(file for file in files if f"failing://{file[0]}".startswith(path)))
                if own not in checked:
                    checked.add(own)
                    restore(objects)
                    with warnings.catch_warnings():
                        warnings.filterwarnings("error", ".*(missing|start from)")
                        began, weights = fit(name, [], path, given=given)
                    assert weights == straight, files
                    assert began == 3 or path not in saved, files

    on_ranks(job, ranks, 550.0)


def test_files_that_cannot_be_removed_are_named_and_training_continues():
    class Removes(Callback):
        def on_train_batch_end(self, trainer, *_):
            trainer.save_checkpoint(OLD)
            with (
                mock.patch.object(Failing, "rm", Denies.deny),
                pytest.warns(UserWarning, match="old.ckpt.* storage cap"),
            ):
                trainer.strategy.remove_checkpoint(OLD)

    on_ranks(lambda _: fit("replica", [Removes()], steps=2), 1)


class Denies(Callback):
    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step == 3:
            trainer.strategy.checkpoint_io.teardown()  # waits for saves in the background
            self.pipe_file, Failing.pipe_file = Failing.pipe_file, self.deny

    @staticmethod
    def deny(*_, **__):
        raise PermissionError("the storage cap is exceeded")


class Custom(TorchCheckpointIO):
    pass


def test_a_denied_save_raises_whoever_writes():
    def job(rank):
        _, straight = fit("replica", [], steps=8)
        for plugin in (None, TorchCheckpointIO, Custom, AsyncCheckpointIO, RestartPoints):

            def options(plugin=plugin):
                if plugin is RestartPoints:
                    return {"callbacks": [RestartPoints("failing://run")], "enable_checkpointing": True}
                saver = ModelCheckpoint("failing://run", save_last=True, every_n_train_steps=2)
                return {"callbacks": [saver], "plugins": [plugin()] if plugin else []}

            Failing.objects, denies, given = {}, Denies(), options()
            fit("replica", steps=2, **options())
            given["callbacks"].append(denies)
            with pytest.raises(OSError, match=r"storage cap|has not written"):
                fit("replica", path="last", steps=8, **given)
            Failing.pipe_file = denies.pipe_file
            assert fit("replica", path="last", steps=8, **options()) == (2, straight), plugin

    on_ranks(job, 1)


def test_last_takes_only_its_own_file_and_stops_if_that_is_denied(tmp_path):
    def job(rank):
        roots = [f"{place}/{k}" for k in range(4) for place in (tmp_path, "memory://runs")]
        for root, (save_last, logs, _) in zip(roots, itertools.product([True, False], repeat=3), strict=True):
            for steps in (2, 4):
                logger = CSVLogger(root) if logs else False
                saver = ModelCheckpoint(save_last=save_last, every_n_train_steps=2)
                began, _ = fit("replica", [saver], "last", steps, default_root_dir=root, logger=logger)
                # Other names, and earlier versions of a logger, may belong to other experiments.
                assert began == (steps - 2 if save_last and not logs else 0), (root, save_last, logs)
        fit("replica", [ModelCheckpoint("failing://run", save_last=True)])
        Failing.fault, Failing.when = "denied", range(10**6)
        with pytest.raises(PermissionError):
            fit("replica", [ModelCheckpoint("failing://run", save_last=True)], "last")

    on_ranks(job, 1)


def test_an_export_says_that_its_run_had_not_finished(tmp_path):
    pytest.importorskip("safetensors")
    on_ranks(lambda _: fit("replica", [ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)]), 1)
    for steps, said in ((3, "had not finished: saved at step 2 of 3"), (4, "of step 4; load")):
        points = [RestartPoints(str(tmp_path / f"points{steps}"))]
        on_ranks(
            lambda _, points=points, steps=steps: fit("replica", points, steps=steps, enable_checkpointing=True), 1
        )
        assert said in export_checkpoint(points[0].path, tmp_path / f"model{steps}")
    assert "had not finished: saved at step 2 of 4" in export_checkpoint(tmp_path / "step=2.ckpt", tmp_path / "a")
    assert "finished" not in export_checkpoint(tmp_path / "step=4.ckpt", tmp_path / "b").partition(" has the ")[2]
