"""Run in a new interpreter: writes what importing the package, and a fit of each family, have changed in the process."""

from __future__ import annotations

import importlib
import json
import os
import signal
import sys
from contextlib import ExitStack
from functools import partial, partialmethod
from pathlib import Path
from types import FunctionType

import jsonargparse  # noqa: F401
import lightning.pytorch  # noqa: F401
import pytorch_lightning  # noqa: F401
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard

FAMILIES = """
slow_link demo async_local sparkle zeroth_order pipeline sequence_parallel sharded tensor_parallel expert_parallel sites
"""
_CODE = (FunctionType, property, classmethod, staticmethod, partial, partialmethod, type)
_LIBRARIES = ("torch", "lightning", "pytorch_lightning", "jsonargparse")


def state():
    """The functions of the libraries' modules and classes, signal handlers, and what ``weights_only`` takes."""
    found = {("signal", number.name): signal.getsignal(number) for number in signal.Signals}
    kinds = [kind[0] if isinstance(kind, tuple) else kind for kind in torch.serialization.get_safe_globals()]
    packages = ("lightning_dopt", "torch")  # each allows its own classes
    found["torch.load", "weights_only"] = {kind for kind in kinds if not kind.__module__.startswith(packages)}
    found["os", "environ"] = {name for name in os.environ if name.startswith(("DOPT", "RUST"))}
    for path, module in list(sys.modules.items()):
        if path.partition(".")[0] not in _LIBRARIES or type(module) is not type(sys):
            continue
        classes = [cls for cls in vars(module).values() if issubclass(type(cls), type) and cls.__module__ == path]
        for name, owner in [(path, module), *((f"{path}.{cls.__name__}", cls) for cls in classes)]:
            found |= {(name, key): value for key, value in vars(owner).items() if issubclass(type(value), _CODE)}
    return found


def is_ours(value):
    function = value.fset if isinstance(value, property) else getattr(value, "func", value)
    return "lightning_dopt" in getattr(getattr(function, "__code__", None), "co_filename", "")


def changes(before):
    """Torch and Lightning patch themselves, too; of functions only ours count."""
    changed = []
    for (owner, key), value in state().items():
        same = (owner, key) in before and before[owner, key] == value
        if not same and (owner in ("signal", "torch.load", "os") or is_ours(value)):
            changed.append(f"{owner.rpartition('.')[2]}.{key}")
    return changed


def norm_of_plain_fsdp():
    from tests.support.trainer_tools import Regressor, regression, trainer

    class Plain(Regressor):
        def configure_model(self):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def on_before_optimizer_step(self, optimizer):
            self.norm = self.net[0].weight.grad.norm().item()

    trainer(ModelParallelStrategy(2, 1), max_steps=1).fit(module := Plain(), regression())
    return module.norm


def fits(rank, folder):
    from tests.contracts.subjects import SUBJECTS
    from tests.contracts.table import Run
    from tests.support.trainer_tools import Regressor

    signal.signal(signal.SIGINT, signal.default_int_handler)
    norms, before, found, modules = [norm_of_plain_fsdp()], state(), {}, []
    for name in FAMILIES.split():
        with ExitStack() as contexts:
            modules.append(Regressor())
            Run(SUBJECTS[name], rank, folder / name, contexts).fit(modules[-1], max_steps=2)
        found[name] = changes(before)
    sharded = modules[FAMILIES.split().index("sharded")].net[0].weight
    assert abs(sharded.norm().item() - float(sharded.full_tensor().norm())) < 1e-6
    return found | {"norms of plain FSDP2": [*norms, norm_of_plain_fsdp()]}


if __name__ == "__main__":
    start, folder = state(), Path(sys.argv[1])
    importlib.import_module("lightning_dopt")
    imported = changes(start)
    from tests.support.trainer_tools import on_ranks

    after_fits = on_ranks(lambda rank: fits(rank, folder), timeout=500.0)[0]
    (folder / "found.json").write_text(json.dumps({"import": imported} | after_fits))
