"""What code does with the state of a low-rank model: where it takes it, how it changes it, and into which copy it loads it.

``draw(seed)`` gives a habit, and its ``check()`` compares the outputs after loading with those before saving.
"""

import copy
import random
import warnings
from dataclasses import dataclass
from functools import partial

import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback
from torch.testing import assert_close

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from tests.lowrank.models import Mixed, Net, named
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, trainer

X = torch.arange(12.0).sin().view(3, 4)
NETS = {"plain": partial(Net, (24, 24)), "mixed": partial(Net, (24, 24), Mixed)}
METHODS = ("diagonal", "diagonal", "diagonal", "factored", "sltrain", "lora", "grass")
SAVED, STEPS = 2, 4


def outputs(net):
    with torch.no_grad():
        return net(X)


def each_tensor(change):
    return lambda state, *_: {name: change(value) for name, value in state.items()}


def fit(habit, module, *callbacks, path=None):
    torch.manual_seed(0)
    ranks = 1 if habit.strategy == "auto" else 2
    given = [LowRank(3, habit.method, merge=True, init="random"), *callbacks]
    made = trainer(named(habit.strategy), ranks, callbacks=given, max_steps=STEPS)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "LowRank: .*has changed")
        made.fit(module, regression(8 * ranks), ckpt_path=path)
    return made


def at_step(step, call):
    return LambdaCallback(on_train_batch_end=lambda made, module, *_: made.global_step == step and call(made, module))


# ---------------------------------------------------------------------- states in memory

SOURCES = ("module", "network", "trained weights", "checkpoint", "after the fit")
CHANGES = {
    "copy": each_tensor(torch.clone),
    "half": each_tensor(torch.Tensor.half),
    "double": each_tensor(torch.Tensor.double),
    "mean": each_tensor(lambda value: 0.005 * value + 0.995 * value),
}
TARGETS = ("in the fit", "target network", "callback's network", "after the fit", "its copy", "converted", "new")


@dataclass(frozen=True)
class InMemory:
    method: str
    net: str
    source: str
    change: str
    target: str
    strategy: str = "auto"

    def is_possible(self):
        is_dense = self.source in ("checkpoint", "after the fit")
        if self.source == "after the fit" and self.target == "in the fit":
            return False
        # A module that never was near the callback knows no factors, and another conversion has drawn another support.
        return is_dense or not (self.target == "new" or (self.source, self.target) == ("trained weights", "converted"))

    def take(self, made, module):
        if self.source == "checkpoint":
            made.save_checkpoint("saved.ckpt")
            state = torch.load("saved.ckpt")["state_dict"]
        elif self.source == "trained weights":
            state = {name: weight.detach() for name, weight in module.named_parameters() if weight.requires_grad}
        else:
            state = (module.net if self.source == "network" else module).state_dict()
        return CHANGES[self.change](state), outputs(module.net)

    def load(self, module, state, right):
        """Load the state into a module, or into a bare network."""
        net = getattr(module, "net", module)
        is_whole = self.source != "trained weights"
        if net is module or self.source == "network":
            own = {name.removeprefix("net."): value for name, value in state.items() if not name.startswith("target.")}
            assert not net.load_state_dict(own, strict=is_whole).unexpected_keys
        else:
            assert not module.load_state_dict(state, strict=is_whole).unexpected_keys
        assert_close(outputs(net), right, rtol=0, atol=5e-3 if self.change == "half" else 5e-4)

    def check(self):
        net = NETS[self.net]
        module, holder, taken = Regressor(net, adam), Callback(), []
        if self.target == "target network":
            module.target = Regressor(net, seed=2).net.requires_grad_(False)
        holder.networks = [Regressor(net, seed=3).net] if self.target == "callback's network" else []
        copies = {"in the fit": lambda: module, "target network": lambda: module.target}
        copies["callback's network"] = lambda: holder.networks[0]

        callbacks = [holder]
        if self.source != "after the fit":
            callbacks.append(at_step(SAVED, lambda *run: taken.extend(self.take(*run))))
            if self.target in copies:
                callbacks.append(at_step(STEPS, lambda *_: self.load(copies[self.target](), *taken)))
        made = fit(self, module, *callbacks)
        if self.source == "after the fit":
            taken = self.take(made, module)
            for weight in module.net.parameters():
                weight.data.zero_()

        copies["after the fit"] = lambda: module
        copies["its copy"] = lambda: copy.deepcopy(module.net)
        copies["new"] = lambda: Regressor(net, seed=4)
        copies["converted"] = lambda: lowrank.convert(Regressor(net, seed=5), self.method, rank=3, init="random")
        self.load(copies[self.target](), *taken)


# ---------------------------------------------------------------------- hooks of checkpoints


def trained_only(state, module):
    return {name: state[name] for name, weight in module.named_parameters() if weight.requires_grad}


def pruned(state, _):
    return {
        name: value * (value.abs() > 0.05) if ".blocks." in name and value.dim() > 1 else value
        for name, value in state.items()
    }


def by_table(state, module):
    return {f"tensor{module.names.index(name)}": value for name, value in state.items()}


def unchanged(state, _):
    return state


HOOKS = {
    "none": (unchanged, unchanged),
    "copy": (each_tensor(torch.clone), unchanged),
    "trained only": (trained_only, unchanged),
    "by name": (lambda state, _: {k: v for k, v in state.items() if k.endswith(("weight", "bias"))}, unchanged),
    "network": (lambda _, module: module.net.state_dict(), lambda state, _: {f"net.{k}": v for k, v in state.items()}),
    "table": (by_table, lambda state, module: {module.names[int(k[6:])]: v for k, v in state.items()}),
    "half": (each_tensor(torch.Tensor.half), each_tensor(torch.Tensor.float)),
    "pruned": (pruned, unchanged),
}
"""What ``on_save_checkpoint`` does with the state dict, and what ``on_load_checkpoint`` does."""
READERS = ("load_from_checkpoint", "validate", "resume", "resume")


class Hooked(Regressor):
    def __init__(self, habit, seed=1):
        super().__init__(NETS[habit.net], adam, seed=seed)
        self.habit = habit
        self.names = list(self.converted().state_dict())

    def converted(self):
        return lowrank.convert(Regressor(NETS[self.habit.net]), self.habit.method, rank=3, init="random")

    def edit(self, checkpoint):
        if self.habit.strategy == "pipeline" and self.global_rank:
            return  # only the first rank has the weights of all stages
        assert list(checkpoint["state_dict"]) == list(self.state_dict()) == self.names
        save, load = HOOKS[self.habit.hook]
        given = checkpoint["state_dict"]
        checkpoint["state_dict"] = save(given, self)
        if self.habit.hook not in ("half", "pruned") and self.habit.strategy != "pipeline":
            checkpoint["outputs"] = outputs(self.net)
        else:
            edited = self.converted()
            edited.load_state_dict(given | load(checkpoint["state_dict"], self))
            checkpoint["outputs"] = outputs(edited.net)

    def on_save_checkpoint(self, checkpoint):
        if self.habit.owner == "module":
            self.edit(checkpoint)

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = HOOKS[self.habit.hook][1](checkpoint["state_dict"], self)


@dataclass(frozen=True)
class InHook:
    method: str
    net: str
    owner: str
    hook: str
    reader: str
    when: str = "in the fit"
    strategy: str = "auto"

    @property
    def resumes_edits(self):
        return self.reader == "resume" and self.hook in ("half", "pruned")

    def is_possible(self):
        is_resumable = self.reader != "resume" or self.when == "in the fit"
        # The file of a replica has the mean of all replicas for each weight that a hook has changed.
        keeps_replicas = self.strategy in ("auto", "ddp") or not self.resumes_edits
        return is_resumable and keeps_replicas and (self.strategy == "auto" or self.method != "grass")

    def check(self):
        if self.strategy == "auto":
            self.check_on_rank()
        else:
            on_ranks(lambda rank: self.check_on_rank(), timeout=180)

    def check_on_rank(self):
        module = Hooked(self)
        hooks = []
        if self.owner == "callback":
            hooks = [LambdaCallback(on_save_checkpoint=lambda _, module, checkpoint: module.edit(checkpoint))]
        made = fit(self, module, *hooks, at_step(SAVED, lambda made, _: made.save_checkpoint("saved.ckpt")))
        if self.when == "after the fit":
            made.save_checkpoint("saved.ckpt")
        made.strategy.barrier()
        right = torch.load("saved.ckpt")["outputs"]

        again = Hooked(self, seed=6)
        if (self.reader, self.hook) == ("load_from_checkpoint", "table"):
            LowRank.load(again, "saved.ckpt")  # such names cannot be merged
        elif self.reader == "load_from_checkpoint":
            again = Hooked.load_from_checkpoint("saved.ckpt", habit=self)
        elif self.reader == "validate":
            checker = trainer("auto", 1, callbacks=[LowRank(3, self.method, merge=True, init="random")])
            checker.validate(again, regression(), ckpt_path="saved.ckpt", verbose=False)
        else:
            starts = []
            start = LambdaCallback(on_train_start=lambda *_: self.resumes_edits and starts.append(outputs(again.net)))
            fit(self, again, *hooks, start, path="saved.ckpt")
            if self.resumes_edits:
                assert_close(starts[0], right, rtol=0, atol=1e-5)
            if self.hook == "pruned":
                return
            right = outputs(module.net)
        # The dense weights of a file are rounded once more, and a resumed run continues from rounded weights.
        limit = 5e-3 if self.hook == "half" and self.reader != "validate" else 1e-5
        assert_close(outputs(again.net), right, rtol=0, atol=limit)


def draw(seed):
    """Return a habit. One in sixteen runs on two ranks."""
    choose = random.Random(seed).choice
    while True:
        model = choose(METHODS), choose(list(NETS))
        if seed % 2:
            habit = InMemory(*model, choose(SOURCES), choose(list(CHANGES)), choose(TARGETS))
        else:
            strategy = choose(["ddp", "gossip", "slow_link"]) if seed % 16 == 0 else "auto"
            when = choose(["in the fit", "after the fit"])
            habit = InHook(*model, choose(["module", "callback"]), choose(list(HOOKS)), choose(READERS), when, strategy)
        if habit.is_possible():
            return habit
