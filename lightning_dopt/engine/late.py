"""Keeps the gradients of a rank that has missed a round for the next one, and checks that a plan allows this."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.checks import check_partial
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import Complete


class LateGradients(Carried):
    """Gradients of this rank that came too late for a round. They are used in the next one, in place of new ones.

    Args:
        parameters: Trainable parameters by name.
        world: The ranks.
    """

    key = "late"

    def __init__(self, parameters: Mapping[str, Tensor], world: World) -> None:
        self.parameters = parameters
        self.world = world
        self.kept: dict[str, Tensor] = {}
        """The late gradients, by the name of their parameter."""

    def begin_round(self, names: Sequence[str], label: str) -> Comm[None]:
        """Begin a round with the present gradients and those that were kept; keep them if it has ended without this rank.

        Args:
            names: The parameters of the round.
            label: Name of the sync.
        """
        for name, late in self.kept.items():
            parameter = self.parameters[name]
            if parameter.grad is None:
                parameter.grad = late
            else:
                parameter.grad = parameter.grad + late
        self.kept = {}
        # A rank must not count as ready while its device still computes the gradients.
        functions_of(self.parameters[names[0]].device).synchronize()
        yield self.world.begin_round(label)
        if self.world.contributes:
            return
        for name in names:
            grad = self.parameters[name].grad
            if grad is not None:
                # It may be a view of a bucket, which the round overwrites.
                self.kept[name] = grad.clone()
                self.parameters[name].grad = None

    @override
    def save(self, engine_state: dict[str, Any]) -> None:
        engine_state[self.key] = None
        timing = self.world.leave_out
        if timing is not None:
            engine_state[self.key] = {"timing": timing.state_dict(self.world.now), "gradients": self.kept}

    @override
    def load_state_dict(self, state: dict[str, Any]) -> None:
        timing = self.world.leave_out
        if timing is None:
            return
        timing.load_state_dict(state["timing"], self.world.now)
        gradients = state["gradients"]
        self.kept = {name: grad.to(self.parameters[name].device, copy=True) for name, grad in gradients.items()}

    @override
    def forget_weights(self, names: Collection[str]) -> None:
        self.kept = {name: grad for name, grad in self.kept.items() if name not in names}


def check_late(plan: Plan, leave_out: int) -> None:
    """Check that rounds of a plan can leave out so many ranks, and that their contributions can be used later.

    Raises:
        ValueError: the plan does not allow it; one line with the reason and an alternative.
    """
    if not leave_out:
        return
    option = f"leave_out={leave_out}"
    if plan.corrections:
        raise RefusalError(
            f"{option}: late ranks skip steps, and {plan.corrections[0]!r} counts every step; use leave_out=0"
        )
    if len(plan.syncs) != 1:
        raise RefusalError(f"{option}: needs a plan with one sync, this one has {len(plan.syncs)}; use leave_out=0")
    _check_sync(plan.syncs[0], option)


def _check_sync(sync: Sync, option: str) -> None:
    if sync.topology != Complete():
        raise RefusalError(
            f"Sync(topology={sync.topology!r}): neighbors need each other, with {option} use Complete(); for gossip there is "
            "patience without leave_out"
        )
    sends_changes = sync.what.slot == "parameters" and sync.signal == "delta"
    if not (sends_changes or sync.what.slot == "gradients"):
        raise RefusalError(
            f"Sync(what={sync.what!r}, signal={sync.signal!r}): only gradients and changes can be added later, with {option} use "
            "signal='delta', as plans.diloco() does"
        )
    if not isinstance(sync.when, Every) or sync.apply != Blocking():
        raise RefusalError(
            f"Sync(when={sync.when!r}, apply={sync.apply!r}): ranks agree at the end of each round who contributes, with {option} "
            "use Every(...) and Blocking()"
        )
    check_partial(sync, option)
