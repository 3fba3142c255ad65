"""Join a run with the module of a training loop, and tell the user where this site differs from the run's first."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, TypedDict

import torch.distributed as dist

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.sites.live import SiteWeights
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.start import Resumed
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.machine import continuing, script
from lightning_dopt.strategies.machine.first_pass import shared_seed
from lightning_dopt.strategies.machine.frozen import FrozenWeights
from lightning_dopt.strategies.machine.held_out import end_common_seed
from lightning_dopt.strategies.machine.loaders import SiteLoaders
from lightning_dopt.strategies.machine.pretrained import Pretrained
from lightning_dopt.strategies.machine.tensors import SiteTensors
from lightning_dopt_command.store import series, stopping


class JoinedRun(TypedDict):
    """The facts that all ranks get from the leader once it has joined."""

    creator: str
    """The token of the run's first site, which identifies the run."""
    began: int
    """The step at which this site has joined; 0 if that is the run's first."""
    stores_constants: bool
    """Whether this site has to store what an export needs besides the anchors."""


class SiteStart:
    """One start of a site. Creating it is collective.

    Args:
        loop: The training loop.
        tensors: Tensors of its module.
        saved: The site's state in the checkpoint, if training is resumed.
        started_at: The time from which this machine has wanted to train.
    """

    def __init__(self, loop: Loop, tensors: SiteTensors, saved: Mapping[str, Any] | None, started_at: float) -> None:
        self._module = loop.module
        self._step = loop.step
        self._resumes = saved is not None
        self._saved = saved or {}
        self._started_at = started_at
        self.frozen = FrozenWeights(tensors, self._saved)
        self.rates = self._saved.get("rates") or sorted(script.rates_of(loop.optimizers))
        self._script = continuing.OwnScript(loop, self.rates, leads=not dist.get_rank())
        self._description: dict[str, Any] = {
            "facts": loop.shared_facts(),
            "digests": self.frozen.digests,
            "data_seed": shared_seed(),
        }

    async def restore_live(self, weights: SiteWeights) -> None:
        """Give the module the live weights of the checkpoint.

        A sharded checkpoint loads only the anchors, but copies in the optimizer's state belong to the live weights.
        """
        own = self._saved.get("own")
        if not own:
            return
        for fragment in own["fragments"]:
            if fragment["live"]:
                await weights.write(fragment["live"])

    async def join(self, site: Site) -> JoinedRun:
        """Join the run, on the leader.

        Raises:
            ValueError: the run has a different model, is behind the checkpoint, or is another one that has ended.
        """
        # The site keeps the function below. It must not refer to this object, which has the checkpoint's tensors.
        module = self._module
        is_launched = site.options.folder is not None
        has_later_runs = is_launched and await series.count(site.entry.source) > series.number_of(site.client.store)
        own = self._description["script"] = self._script.describe(site)
        model = await site.join(
            {"frozen": self.frozen.hash, **self._description},
            Resumed(self._step, self._saved.get("own"), self._saved.get("run")),
            lambda: Pretrained(module).lookup,
            # Later fits may have started from this run's last model, so it stays as it is.
            wanted_since=-math.inf if has_later_runs else self._started_at,
            admit=lambda run: self._script.compare(site, run, own),
        )
        # A run without a calendar does not know that a loop has ended it early.
        if has_later_runs and site.head.last and not site.head.stopped and not site.counter.has_calendar:
            site.counter.end_here()

        resumes_this_run = self._resumes and self._saved.get("run", model["creator"]) == model["creator"]
        if site.ended and not (site.created or resumes_this_run):
            self._refuse_ended(site, has_later_runs)
        elif site.stopped or await stopping.is_requested(site.entry.source):
            undo = _undo_command(site, has_later_runs)
            rank_zero_warn(f"machine {site.options.name}: the run was asked to stop; `{undo}` lets it continue")
        self._warn_of_differences(site, model)
        launcher.joined()
        _say_joined(site)
        continuing.say_if_continued(site, has_later_runs)

        # The run's first site may have died before it had stored the constants.
        is_first_again = site.member.number == 0 and site.head.step > model["start"] and not site.ended
        died_early = is_first_again and await site.mode.lacks_constants()
        return JoinedRun(
            creator=model["creator"],
            began=0 if site.step == model["start"] else site.step,
            stores_constants=site.created or died_early,
        )

    def seed(self, run: JoinedRun, loaders: SiteLoaders, reseed: Callable[[int, int], None]) -> None:
        """Give this site an order of the data and random numbers of its own, unless its own checkpoint has them.

        All sites may have called ``seed_everything`` with one number, or resume from one checkpoint.
        """
        end_common_seed()
        loaders.run = run["creator"]
        if self._saved:
            loaders.begin_at(self._saved["began"])
            needs_seed = self._saved["number"] != loaders.number
        else:
            loaders.begin_at(run["began"])
            needs_seed = loaders.number != 0 or run["began"] != 0
        if needs_seed:
            reseed(loaders.number, run["began"])

    def _refuse_ended(self, site: Site, has_later_runs: bool) -> None:
        """Refuse a run with nothing left to train. Only warn if this machine is late, or its command has more to do."""
        url = site.client.store.url
        remedy = "a larger max_steps or max_epochs"
        if site.stopped:
            state = "was stopped at"
            remedy = f"`{_undo_command(site, has_later_runs)}`"
        elif site.head.last:
            state = "has ended at"
        else:
            state = "is already at"
        line = f"{url}: the run {state} step {site.head.reached}, so machine {site.options.name} has nothing to train"
        # Records round their time to 0.1 s.
        is_late = site.head.time - 0.1 > self._started_at
        # The command of another host is still running, and may come to a further fit.
        follows_host = site.entry.founder not in (None, site.options.name)
        may_go_on = not site.stopped and (follows_host or launcher.repeats_unfinished_command())
        other = continuing.other_place(site)
        if is_late or has_later_runs or may_go_on:
            advice = "" if is_late or follows_host else f"; for a new run, use {other}"
            rank_zero_warn(f"{line}, and returns the run's model{advice}")
            return
        raise RefusalError(
            f"{line}; use {other} for a new run, {remedy} to continue it, or `dopt export` for its model"
        )

    def _warn_of_differences(self, site: Site, model: Mapping[str, Any]) -> None:
        name = site.options.name
        if not site.counter.has_calendar and model["end"] != site.last_step and not site.ended:
            rank_zero_warn(
                f"machine {name} ends at step {site.last_step}, the run's first machine at step {model['end']}, so their "
                "schedules may differ; use the same max_steps on all machines"
            )
        seed = self._description["data_seed"]
        if site.options.folder is not None and model.get("data_seed", seed) != seed:
            rank_zero_warn(
                f"machine {name} has a different seed from the run's first machine, so machines with the same data repeat "
                "each other's samples; pass the same number to seed_everything on all machines"
            )


def _undo_command(site: Site, has_later_runs: bool) -> str:
    store = site.client.store
    if isinstance(store, series.LaterRun):
        return f"dopt stop {store.whole.url} --run {store.number} --undo"
    if has_later_runs:
        return f"dopt stop {store.url} --run 1 --undo"
    return f"dopt stop {store.url} --undo"


def _say_joined(site: Site) -> None:
    action = "starts the run" if site.created else f"joins at step {site.step}"
    line = f"machine {site.options.name}, number {site.member.number}, {action}: {site.client.store.url}"
    if site.stopped:
        line += "; the run was stopped"
    elif site.ended:
        line += "; the run has ended"
    rank_zero_info(line)
