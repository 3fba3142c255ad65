"""Checkpoints at an address that fails: each request of a save and of a removal in turn, in each way."""

from __future__ import annotations

import errno
import io
import itertools
import re
import warnings
from datetime import datetime

import fsspec
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

import lightning_dopt as dopt
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.export import export_checkpoint
from tests.support.full import FULL
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, sgd, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.trainer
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
            self.objects[path] = bytes(value), object()
        elif self.fault == "cut short":
            self.objects[path] = bytes(value[: len(value) // 2]), object()

    def _content(self, path):
        self._fails(writes=False)
        if (path := self._strip_protocol(path)) not in self.objects:
            raise FileNotFoundError(path)
        return self.objects[path][0]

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
        if (path := self._strip_protocol(path)) in self.objects:
            return {"name": path, "type": "file", "size": len(self.objects[path][0]), "tag": self.objects[path][1]}
        if any(key.startswith(f"{path}/") for key in self.objects):
            return {"name": path, "type": "directory", "size": 0}
        raise FileNotFoundError(path)

    def ls(self, path, detail=False, **_):
        self._fails(writes=False)
        folder = f"{self._strip_protocol(path)}/"
        return sorted({folder + key[len(folder) :].split("/")[0] for key in self.objects if key.startswith(folder)})

    def modified(self, path):
        return datetime(2000, 1, 1)


STRATEGIES = {
    "replica": lambda: dopt.DiLoCoStrategy(2, outer_momentum=0.5),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2),
    "zeroth_order": dopt.ZerothOrderStrategy,
    "sharded": dopt.ShardedStrategy,
    "sharded_file": lambda: dopt.ShardedStrategy(save_distributed_checkpoint=False),
}


def fit(name, callbacks, path=None, steps=4, **options):
    """The step that a fit has begun with, and its final weights."""
    fsspec.register_implementation("failing", Failing, clobber=True)
    torch.manual_seed(0)
    module, began = Regressor(optimizer=sgd if name == "zeroth_order" else adam), []
    module.on_train_start = lambda: began.append(module.global_step)
    made = trainer(STRATEGIES[name](), 1, max_steps=steps, callbacks=callbacks, **options)
    made.fit(module, regression(), ckpt_path=path)
    return began[0], [(p.full_tensor() if hasattr(p, "full_tensor") else p).tolist() for p in module.parameters()]


class Table(Callback):
    """Saves at step 2. At step 3 it replaces that state, once for each request and fault, and keeps the distinct outcomes."""

    def __init__(self, stride):
        self.stride, self.outcomes = stride, {}

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2:
            trainer.save_checkpoint(LAST)
            trainer.save_checkpoint(OLD)
        if trainer.global_step != 3:
            return
        before = dict(Failing.objects)
        self.replace(trainer, before, "", ())
        lengths = (1, 10**6) if FULL else (1,)
        cases = list(itertools.product(range(1, Failing.requests + 1), FAULTS, lengths))
        for first, fault, length in cases[:: self.stride]:
            told = self.replace(trainer, before, fault, range(first, first + length))
            files = (
                (re.sub("-[0-9a-f]{8}", "", k), len(v[0]) // 4096, v == before.get(k))
                for k, v in Failing.objects.items()
            )
            self.outcomes[(told, *sorted(files))] = dict(Failing.objects)

    def replace(self, trainer, before, fault, when):
        """Return the checkpoints that were saved without an error."""
        Failing.objects, Failing.fault, Failing.when, Failing.requests = dict(before), fault, when, 0
        saved = []
        try:
            for path in (LAST, NEW):
                trainer.save_checkpoint(path)
                saved.append(path)
            trainer.strategy.remove_checkpoint(OLD)
            trainer.strategy.store.sweep()
        except OSError:
            pass
        Failing.when = ()
        return tuple(saved)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", [pytest.param(n, marks=[SHARDS] * n.startswith("sharded")) for n in STRATEGIES])
def test_whichever_request_fails_the_last_good_state_resumes_exactly(name):
    def job(rank):
        table = Table(17 if name.startswith("sharded") and not FULL else 1)  # their saves are slow
        _, straight = fit(name, [table])
        assert {saved for saved, *_ in table.outcomes} == {(), (LAST,), (LAST, NEW)}
        checked = set()
        for (saved, *files), objects in table.outcomes.items():
            for path in (LAST, NEW if NEW in saved else OLD):
                own = (path in saved, *(file for file in files if f"failing://{file[0]}".startswith(path)))
                if own not in checked:
                    checked.add(own)
                    Failing.objects = dict(objects)
                    with warnings.catch_warnings():
                        warnings.filterwarnings("error", ".*(missing|start from)")
                        began, weights = fit(name, [], path)
                    assert weights == straight, files
                    assert began == 3 or path not in saved, files

    on_ranks(job, 1, 550.0)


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


def test_last_never_starts_again_beside_a_checkpoint(tmp_path):
    def job(rank):
        roots = [f"{place}/{k}" for k in range(4) for place in (tmp_path, "memory://runs")]
        for root, (save_last, logs, _) in zip(roots, itertools.product([True, False], repeat=3), strict=True):
            for steps in (2, 4):
                logger = CSVLogger(root) if logs else False
                saver = ModelCheckpoint(save_last=save_last, every_n_train_steps=2)
                began, _ = fit("replica", [saver], "last", steps, default_root_dir=root, logger=logger)
                assert began == steps - 2, (root, save_last, logs)
        fit("replica", [ModelCheckpoint("failing://run", save_last=True)])
        Failing.fault, Failing.when = "denied", range(10**6)
        with pytest.raises(PermissionError):
            fit("replica", [ModelCheckpoint("failing://run", save_last=True)], "last")

    on_ranks(job, 1)


def test_an_export_says_that_its_run_had_not_finished(tmp_path):
    pytest.importorskip("safetensors")
    on_ranks(lambda _: fit("replica", [ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)]), 1)
    assert "had not finished: saved at step 2 of 4" in export_checkpoint(tmp_path / "step=2.ckpt", tmp_path / "a")
    assert "finished" not in export_checkpoint(tmp_path / "step=4.ckpt", tmp_path / "b").partition(" has the ")[2]
