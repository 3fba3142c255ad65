"""Drawn modules. With a lossless codec they reach DDP's weights, and under a drawn method they resume bit for bit."""

import tempfile
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from unittest import mock

import torch
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy

import lightning_dopt as dopt
from lightning_dopt.engine import build
from lightning_dopt.engine.codec_fitter import CodecFitter
from lightning_dopt.engine.mean_choice import Mean, MeanChoice
from lightning_dopt.flat.slots import buckets
from tests.support.habits import BATCHES, CLASSES, EPOCHS, FORBIDDEN, Habits, draw, module_with
from tests.support.nodes import LastWeights, place
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.sweeps.drawn_loops import Loop, for_loops
from tests.sweeps.harness import CRASHES, WORKS, WRONG

SEEDS = 200
METHODS = {
    "lossless": lambda **options: dopt.CompressedDDPStrategy(dopt.compress.Identity(), **options),
    "compressed_ddp": dopt.CompressedDDPStrategy,
    "rounded factors": lambda **options: dopt.CompressedDDPStrategy(dopt.compress.LowRank(2, bits=4), **options),
    "powersgd": lambda **options: dopt.CompressedDDPStrategy(dopt.compress.LowRank(2), **options),
    "adaptive_ddp": lambda **options: dopt.CompressedDDPStrategy("adaptive", **options),
    "gossip": dopt.GossipStrategy,
    "fast_gossip": lambda **options: dopt.GossipStrategy(codec="rounded", outer_step=True, **options),
    "gossip_int8": lambda **options: dopt.GossipStrategy(codec="int8", **options),
    "slow_link": lambda **options: dopt.SlowLinkStrategy(4, **options),
    "pooled": lambda **options: dopt.PooledStrategy(4, lr=0.002, **options),
}
TOLERANCES = {"bf16-true": 0.15, "bf16-mixed": 0.05, "16-mixed": 0.01, "32-true": 1e-3, "64-true": 1e-3}
"""The distance from DDP's weights that rounding explains, as a share of the way that these have moved."""
VALIDATIONS = {
    "none": {"limit_val_batches": 0},
    "epoch": {},
    "within": {"val_check_interval": 3},
    "sanity": {"num_sanity_val_steps": 1},
}


@dataclass
class Draw:
    habits: Habits
    methods: tuple = ("lossless", "resumed")


def cases():
    in_trainer = {f"seed{seed}": Draw(draw(seed)) for seed in range(SEEDS)}
    return in_trainer | {f"loop{seed}": in_loop(seed) for seed in range(SEEDS)}


def in_loop(seed):
    return Draw(for_loops(draw(seed), seed), ("looped",))


def _batches(rank):
    inputs = torch.randn(BATCHES + 1, 4, 16, generator=torch.Generator().manual_seed(rank))
    return [(x, x[:, :CLASSES].argmax(1)) for x in inputs]


class Watcher(LastWeights):
    """Also has the first weights, and saves after the first epoch, or within the second for a loader that restores itself."""

    def __init__(self, path):
        self.path = path

    def on_train_start(self, trainer, module):
        self.first = flat(module, buffers=False)

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if index + 1 == BATCHES:
            self.weights = flat(module, buffers=False)
            self.has_learned = module.has_transitions
        if self.path and module.habits.loader == "restores_itself" and (trainer.current_epoch, index) == (1, 1):
            trainer.save_checkpoint(self.path)

    def on_train_epoch_end(self, trainer, module):
        if self.path and trainer.current_epoch == 0:
            trainer.save_checkpoint(self.path)


class OwnTrial:
    def __init__(self, case):
        self.case = case
        self.habits = case.habits
        self.nodes, self.devices = map(int, self.habits.layout.split("x"))

    def _options(self):
        habits = self.habits
        options = VALIDATIONS[habits.validation] | {
            "num_nodes": self.nodes,
            "max_epochs": EPOCHS,
            "log_every_n_steps": 50,
        }
        if habits.monitor == "short_epochs":
            options |= {"limit_val_batches": 1, "val_check_interval": 1, "num_sanity_val_steps": 0}
        if habits.precision == "16-mixed":
            options["plugins"] = MixedPrecision(
                "16-mixed", "cpu", torch.amp.GradScaler("cpu", 256.0, growth_interval=3)
            )
        else:
            options["precision"] = habits.precision
        if habits.loop == "automatic":
            options["accumulate_grad_batches"] = int(habits.accumulate)
            if habits.clip != "none":
                options |= {"gradient_clip_val": 0.2, "gradient_clip_algorithm": habits.clip}
        return options

    def _fit(self, rank, method, save=None, resume=None):
        habits = self.habits
        of_ddp = {"find_unused_parameters": habits.has_unused, "static_graph": habits.needs_static_graph}
        if method == "ddp":
            strategy = DDPStrategy(**of_ddp)
        else:
            strategy = METHODS[method](gradient_as_bucket_view=habits.views == "yes", **of_ddp)
        # DDP draws other random numbers after a validation, so only the check of a resume has dropout.
        module = module_with(habits, 0.1 if habits.dropout == "yes" and (save or resume) else 0.0)
        module.file_of_weights = f"{save or resume}.weights"
        batches = _batches(rank)
        loaders = [torch.utils.data.DataLoader(part, batch_size=None) for part in (batches[1:], batches[:1])]
        if habits.loader == "restores_itself":
            loaders[0] = torch.utils.data.DataLoader(batches[1:], batch_size=None, sampler=module.sampler)
        watcher = Watcher(save)
        made = trainer(strategy, self.devices, callbacks=[watcher], use_distributed_sampler=False, **self._options())
        # Behind a slow link the shared model stands in for the mean, and it moves only in rounds.
        is_slow = habits.monitor == "short_epochs" and method == "slow_link"
        with mock.patch.object(MeanChoice, "_best", return_value=Mean.SHARED) if is_slow else nullcontext():
            made.fit(module, *loaders, ckpt_path=resume)
        self._plan = getattr(strategy, "plan", None)
        return {
            "first": watcher.first,
            "last": watcher.weights,
            "final": flat(module),
            "steps": made.global_step,
            "calls": module.factor.calls,
            "repeats": is_slow and any(map(torch.equal, module.validated, module.validated[1:])),
            "is_erased": watcher.has_learned and not module.has_transitions,
        }

    def _loop(self, rank, **files):
        """Train with the plan of the last fit."""
        dropout = 0.1 if self.habits.dropout == "yes" and files else 0.0
        return {"final": flat(Loop(self.habits, self._plan, _batches(rank), dropout).train(**files))}

    @cached_property
    def _runs(self):
        """Return the ranks of each fit by its name, or the error of one. All fits share their processes."""

        def job(rank):
            place(rank, self.devices)
            runs = {}
            if "lossless" in self.case.methods:
                runs["ddp"] = self._fit(rank, "ddp")
                runs["lossless"] = self._fit(rank, "lossless")
            if "resumed" in self.case.methods:
                runs["whole"] = self._fit(rank, self.habits.method, save=path)
                runs["resumed"] = self._fit(rank, self.habits.method, resume=path)
            if "looped" in self.case.methods:
                runs["fitted"] = self._fit(rank, self.habits.method)
                runs["looped"] = self._loop(rank)
                runs["whole loop"] = self._loop(rank, save=path)
                runs["resumed loop"] = self._loop(rank, resume=path)
            return runs

        size = 4000 if self.habits.buckets == "several" else 0
        with (
            tempfile.TemporaryDirectory() as folder,
            mock.patch.object(build, "buckets", lambda lane, _: buckets(lane, size)),
            # A busy machine looks like a slow link, for which adaptive_ddp would change its codec.
            mock.patch.object(CodecFitter, "_choose_rung"),
        ):
            path = Path(folder, "saved.ckpt")
            try:
                ranks = on_ranks(job, self.nodes * self.devices, timeout=200)
            except AssertionError as error:
                return str(error)
        return {name: [rank[name] for rank in ranks] for name in ranks[0]}

    def verdict(self, method):
        if isinstance(self._runs, str):
            return CRASHES, f"{self.habits}: {self._runs}"
        fault = {"lossless": self._unlike_ddp, "resumed": self._unlike_whole_run, "looped": self._unlike_trainer}[
            method
        ]()
        return (WRONG, f"{self.habits}: {fault}") if fault else (WORKS, "")

    def _are_apart(self, name, together):
        last = torch.stack([rank["last"] for rank in self._runs[name]])
        return any((group != group[0]).any() for group in last.split(together))

    def _unlike_ddp(self):
        for name in ("ddp", "lossless"):
            if self._are_apart(name, self.nodes * self.devices):
                return f"the ranks of {name} differ"
        ddp, ours = self._runs["ddp"][0], self._runs["lossless"][0]
        # The decay of huge weights would hide any fault in the others.
        usual = ddp["first"] > FORBIDDEN / 2
        distance = (ours["last"] - ddp["last"])[usual].norm() / (ddp["last"] - ddp["first"])[usual].norm()
        if not distance <= TOLERANCES[self.habits.precision]:
            return f"the weights are {distance:.2g} of their way from DDP's"
        return "" if ours["steps"] == ddp["steps"] else f"{ours['steps']} steps for DDP's {ddp['steps']}"

    def _unlike_whole_run(self):
        all_share = self.habits.method in ("compressed_ddp", "rounded factors", "powersgd")
        if self._are_apart("whole", self.nodes * self.devices if all_share else self.devices):
            return "ranks that share gradients differ"
        if self._runs["whole"][0]["is_erased"]:
            return "the final model has lost the weights next to huge ones"
        whole, resumed = self._runs["whole"][0], self._runs["resumed"][0]
        if "ddp" in self._runs and whole["calls"] != self._runs["ddp"][0]["calls"]:
            return "the schedule was called more or less often than under DDP"
        if whole["repeats"] or resumed["repeats"]:
            return "two validations have scored the same weights"
        is_equal = torch.equal(whole["final"], resumed["final"])
        return "" if is_equal else "the resumed run differs"

    def _unlike_trainer(self):
        final = {name: ranks[0]["final"] for name, ranks in self._runs.items()}
        if not torch.equal(final["looped"], final["fitted"]):
            return f"the loop ends {(final['looped'] - final['fitted']).abs().max():.2g} from the Trainer's weights"
        return "" if torch.equal(final["whole loop"], final["resumed loop"]) else "the resumed loop differs"
