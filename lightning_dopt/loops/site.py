"""``attach`` under ``dopt host`` and ``dopt join``, or at a bucket: the ranks of this machine are one site of a run."""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.loops import order
from lightning_dopt.loops.run import Run
from lightning_dopt.loops.same_batches import SameBatches
from lightning_dopt.loops.saving import State
from lightning_dopt.loops.startup import between_machines, is_address
from lightning_dopt.loops.trainer_metrics import SharedEvaluations
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.processes import launcher
from lightning_dopt.sites.layout import check_plan
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.strategies.hosted.link import BetweenMachines
from lightning_dopt.strategies.link import LinkRounds
from lightning_dopt.strategies.machine.batches import length_of
from lightning_dopt.strategies.machine.features.metrics import MetricSharing
from lightning_dopt.strategies.machine.leader import Leader, StoppedError
from lightning_dopt.strategies.machine.options import begin_fit, store_url
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt_command.store.log import SECRET

T = TypeVar("T")

_OPTIONS = ("name", "min_sites", "quorum", "grace", "closer", "averaging", "pace", "weight", "store_options")


class SiteRun(Run):
    """The :class:`Run` of one machine: its ranks average their gradients, and the rounds of a site follow their steps.

    It enters the run at once, so that a wrong address or plan is refused early. It joins with its model only when training begins,
    because by then the loop has loaded its checkpoint and named its last step.
    """

    at_site = True
    rounds: SiteRounds
    _joined = False
    _saved_site_state: State | None = None
    """The site's part of a loaded checkpoint, until this machine joins."""
    _loop_counts_samples = False
    """Whether the loop calls :meth:`count`."""
    _has_checked_loop = False
    _shows_shared_model = False
    _forward_samples = 0
    """The samples of the forward passes in this step."""

    @override
    def _choose_plan(self, plan: Any, url: str | Path | None, site_options: State) -> Plan:
        if is_address(plan):
            if url is not None:
                raise RefusalError(f"attach(plan={str(plan)!r}, url={str(url)!r}): pass only one address")
            url = plan
            plan = "slow_link"
        self.url = store_url("attach", url)
        self.plan = between_machines(as_part("attach", "plan", plan, Plan, plans.published()))
        check_plan(self.plan)
        unknown = site_options.keys() - set(_OPTIONS)
        if unknown:
            raise RefusalError(
                f"attach(site_options=...): no option {min(unknown)!r}; choose from {', '.join(_OPTIONS)}"
            )
        self._store_options = dict(site_options.pop("store_options", None) or {})
        self._options = SiteOptions(
            **{"name": launcher.site_name(), "weight": launcher.weight(), **site_options},
            timeout=self.timeout.total_seconds(),
            secret=os.environ.get(SECRET),
            folder=launcher.folder(),
            offload=self._offload,
        )
        if _world_size() > 1:
            return Plan([Sync(what="gradients")])
        return Plan([])

    @override
    def _enter(self) -> None:
        self.driver.never_warn()
        leader = Leader(self.timeout, lambda: self._signal.noted)
        self.rounds = SiteRounds(self.loop, self.plan, leader, self._lead)
        self._hooks.callback(lambda: self.rounds.close(self.interrupted))
        self._forward_hook = self._hooks.enter_context(self._on_forward(self._before_forward))
        try:
            with self._stopping():
                url, options = begin_fit(self.url, self._options)
                self.rounds.enter(url, options, self._store_options)
        except BaseException:
            if not self.finished:
                self.close()
            raise
        self.site_number = self.rounds.loaders.number
        self._same_batches = SameBatches(self.rounds)
        self._hooks.callback(self._same_batches.close)

    @property
    @override
    def link(self) -> LinkRounds:
        return BetweenMachines(self.plan, self.url, self.rounds)

    def _lead(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        with self._name_failed_rank("round between machines"):
            return self.rounds.leader.run(make)

    @contextmanager
    def _stopping(self) -> Iterator[None]:
        """Save and stop if SIGTERM ends a wait for the store within the block."""
        try:
            yield
        except StoppedError:
            if not self.rounds.active:  # nothing has been trained since the last checkpoint
                self._early_saves.skip_at_signal()
            self._stop()
        except Exception as error:
            launcher.failed(error)
            raise

    # ------------------------------------------------------------------ start

    @override
    def begin(self, total: int, periods: Sequence[int] = ()) -> None:
        """Announce a loop that follows :attr:`step`, and join the run.

        Raises:
            ValueError: the run has a different model, or the loop has announced another end before.
        """
        if self._joined and total != self.loop.total and self.loop.stopped:
            raise RefusalError(
                f"run.steps(total={total}): this machine has ended the run at step {self.step}; pass the last step of the run "
                "to each call, and leave the loop with `break`"
            )
        super().begin(total, periods)
        self._begin_training()
        if self.rounds.leader.leads:
            # An evaluation before the loop may have joined the run, when the last step was not known yet.
            self.rounds.site.counter.end = total

    @override
    def _begin_training(self) -> None:
        super()._begin_training()
        if self._joined:
            return
        self._joined = True
        saved = self._saved_site_state
        self._saved_site_state = None
        with self._stopping():
            self.rounds.join(saved, _reseed, self.ledger)
        self.rounds.validations.count_once(ReduceLROnPlateau, "step")

    @override
    def order_loader(self, loader: Any) -> None:
        """Give the training loader of transformers this machine's order. Collective.

        In a run without a calendar, call it after :meth:`begin`.
        """
        self._same_batches.close()
        order.for_transformers(loader, self.rounds.loaders)

    def share_evaluations(self, while_training: bool) -> SharedEvaluations | None:
        """Begin to share the metrics of transformers, if the run does that. Collective, after :meth:`begin`."""
        sharing = self.rounds.feature(MetricSharing)
        if sharing is None:
            return None
        return SharedEvaluations(sharing, while_training)

    @override
    def load_state_dict(self, state: State) -> None:
        """Continue exactly if the run has not moved meanwhile, and else from the run's model."""
        self._refuse_joined()
        super().load_state_dict(state)
        self._saved_site_state = state.get("site")

    @override
    def read(self, path: Any, restore: Callable[[State], None], exact: bool = True, **options: Any) -> None:
        if exact:
            self._refuse_joined()
        super().read(path, restore, exact, **options)

    @override
    def _can_resume(self, path: Any) -> bool:
        return not self.rounds.is_undone(path) and super()._can_resume(path)

    def _refuse_joined(self) -> None:
        if self._joined:
            raise RuntimeError(
                "attach: this machine has joined the run, and cannot go back to a checkpoint; resume before the first step, "
                "evaluation and save"
            )

    @override
    def _own_state(self) -> State:
        self._refuse_finished()
        self._begin_training()
        return super()._own_state() | {"site": self.rounds.own_state(collective=True)}

    # ------------------------------------------------------------------ steps

    @override
    def skip(self) -> None:
        self.rounds.before_step(may_skip=True)

    @override
    def count(self, samples: Tensor | float) -> None:
        """Count the samples or tokens of a batch, instead of the first dimension of the model's first argument."""
        self._loop_counts_samples = True
        if isinstance(samples, Tensor):
            self.rounds.add_samples(samples.detach().float())
        else:
            self.rounds.add_samples(float(samples))

    def _before_forward(self, args: Any, options: Any) -> None:
        self._begin_training()
        if not self._shows_mean:
            self.rounds.unstepped.weights.compare()
            self._forward_samples += length_of([*args, options]) or 1
            self._same_batches.before_forward([*args, options])

    @override
    def _before_step(self) -> None:
        if not self._joined:
            before = self.step
            self._begin_training()
            if self.step != before or self.site_number:
                # Joining has loaded the run's weights, and the gradients belong to the earlier ones.
                self.loop.module.zero_grad(set_to_none=False)
        super()._before_step()
        self.rounds.before_step(may_skip=False)

    @override
    def _before_update(self, optimizer: Optimizer) -> None:
        super()._before_update(optimizer)
        self.rounds.before_update(optimizer)

    @override
    def _after_update(self, optimizer: Optimizer) -> None:
        if not self.driver.is_clock(optimizer):
            self.rounds.writes.stepped()
        super()._after_update(optimizer)

    @override
    def _after_step(self) -> None:
        super()._after_step()
        self._same_batches.after_step()
        if not self._has_checked_loop:
            self._has_checked_loop = True
            self._check_loop()
        if self._loop_counts_samples:
            self._forward_hook.remove()  # it splits a compiled graph
        else:
            self.rounds.add_samples(self._forward_samples or 1)
        self._forward_samples = 0
        is_last_step = self.loop.epochs is not None and self.loop.epochs.count_step()
        with self._stopping():
            self.rounds.after_step(ends=is_last_step)

    def _check_loop(self) -> None:
        """Warn if the loop cannot skip steps, or if its samples cannot be counted."""
        if self.loop.progress() is None:
            rank_zero_warn(
                "this loop counts its own steps, so this machine cannot skip any: if it is slower than the others or joins late, "
                "it ends later with a different model, and `dopt stop` does not end it; each machine also reads all of its "
                "epochs, so the run gets no shorter; use `for step in run.steps(total)`"
            )
        if not (self._loop_counts_samples or self._forward_samples):
            rank_zero_warn(
                "the loop does not call the model itself, so each step counts as one sample; if machines differ in their batches "
                "or loops, call run.count(samples) for each batch"
            )

    @override
    def _replace_optimizer(self, position: int, optimizer: Optimizer) -> None:
        super()._replace_optimizer(position, optimizer)
        self.rounds.follow_optimizers()

    # ------------------------------------------------------------------ the shared model, in place of a mean

    @property
    @override
    def _shows_mean(self) -> bool:
        return self._shows_shared_model

    @override
    @contextmanager
    def _swapped(self, validates: bool) -> Iterator[None]:
        rounds = self.rounds
        rounds.writes.compare()
        if validates:
            rounds.before_validation()
            rounds.note_validated_model()
        elif not rounds.module_is_as_validated:
            rounds.show()
        try:
            with patched(self, _shows_shared_model=True):
                yield
        finally:
            rounds.after_validation()

    # ------------------------------------------------------------------ end

    @override
    def finish(self) -> None:
        """Contribute the last steps, and leave the run's model on all ranks."""
        self.finish_with(None)

    def finish_with(self, load: Callable[[], None] | None) -> None:
        """Finish, and then let each machine ``load`` other weights, such as its best. All end with those of one machine."""
        if self.finished:
            return
        self.complete()
        with self._stopping():
            self.rounds.finish()
            launcher.finished()
            if load is not None:
                load()
            self.rounds.after_last_hooks(all_have_written=load is not None)
        self._disconnect()

    @override
    def _fail(self, error: BaseException) -> None:
        launcher.failed(error)
        super()._fail(error)


Run._site_class = SiteRun


def _world_size() -> int:
    """Return the number of ranks, also before they are connected."""
    if dist.is_initialized():
        return dist.get_world_size()
    return int(os.environ.get("WORLD_SIZE", "1"))


def _reseed(*numbers: int) -> None:
    """Give this machine random numbers of its own, although the script has set the same seed on all."""
    common_seed = int(torch.randint(2**62, (), device="cpu"))
    torch.manual_seed(key(common_seed, *numbers))
