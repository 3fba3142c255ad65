"""Lets an error memory forget the rest of the gradients that the user's code has clipped or discarded.

The code sees only the part of a gradient that has arrived. The memory would send the rest of a spike in later steps, where
clipping would then scale the real gradients away. So each tensor's norm at the update is compared with the one that was
delivered. If they are equal, its memory stays as it is. Otherwise it keeps the larger of two shares:

* ``(factor / usual factor) ** 2``. A factor that the code applies in every step will also apply to the rest when that arrives.
  The rest is larger than what has arrived, so the plain factor would leave several steps of a spike.
* ``(2 * last norm / delivered norm) ** 2``, which estimates the part that comes from earlier steps, with room for noise. Without
  it, a module that skips every few steps would have no error feedback.

All ranks have the same mean and treat it alike, so this needs no message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.tensors import local
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.findings import Findings
from lightning_dopt.engine.gradient_runner import GradientRunner
from lightning_dopt.flat.slots import norm_each

_FALL, _RISE = 0.5, 1.2
"""The usual factor follows the last one within these multiples of itself, so that it follows noise but no spike."""


class Clipping(Carried):
    """Follows the result of one sync of gradients up to the update.

    Args:
        key: See :class:`Carried`.
        runner: Has the memory.
        held: The weights that the optimizers hold, by name. They may be sharded.
    """

    def __init__(self, key: str, runner: GradientRunner, held: Mapping[str, Tensor]) -> None:
        self.key = key
        self.runner = runner
        self._own = [runner.parameters[field.name] for field in runner.fields]
        self._held = [held[field.name] for field in runner.fields]
        self._identities = set(map(id, self._held))
        self._findings = Findings()
        self._delivered: Tensor | None = None
        self._awaits_update = False
        self._has_updated = False
        """Whether an optimizer has ever announced its update. Until then, the module may update its weights by hand."""
        self._usual = torch.ones(len(self._held) + 1, device="cpu")
        """The usual factor of each tensor, and then that of all together."""
        self._last_norms = torch.zeros_like(self._usual)
        """Those of the last results that were not discarded, without what was forgotten of them."""

    def deliver(self, scale: float | None, has_result: bool) -> None:
        """Note the result of an exchange, before the user's code sees it."""
        self.before_send()
        self._delivered = _norms(self._own) / (scale or 1.0) if has_result else None

    def accept(self) -> None:
        """Count that exchange for a step. Any other is repeated or undone."""
        self._awaits_update = self._delivered is not None

    def before_update(self, optimizer: Optimizer) -> None:
        """Compare the gradients that an optimizer is about to use."""
        if any(id(p) in self._identities for group in optimizer.param_groups for p in group["params"]):
            self._has_updated = True
            # A fused optimizer gets the loss scale from GradScaler, and unscales by itself.
            self.compare(getattr(optimizer, "grad_scale", None))

    def end_step(self) -> None:
        """Compare the gradients of an update that no optimizer announces, if they have not been cleared."""
        if not self._has_updated:
            self._awaits_update &= any(p.grad is not None for p in self._held)
            self.compare()

    def compare(self, scale: Tensor | None = None) -> None:
        """Take the present gradients for those that are used. After a skipped step, the module may be adding to them."""
        if self._awaits_update:
            used = _norms(self._held)
            self._note(used if scale is None else used / scale.to(used.device))

    def before_send(self) -> None:
        """Finish with the last exchange. If no update has followed it, its gradients were discarded."""
        if self._awaits_update:
            self._note(torch.zeros(len(self._held), device=self._own[0].device))
        self._findings.act()

    def _note(self, used: Tensor) -> None:
        assert self._delivered is not None
        self._findings.note(torch.cat([self._delivered.to(used.device), used]), self._forget, 0)
        self._delivered = None
        self._awaits_update = False

    def _forget(self, norms: list[float]) -> None:
        each = torch.tensor(norms, dtype=torch.float32, device="cpu").view(2, -1)
        delivered, used = torch.cat([each, each.norm(dim=1, keepdim=True)], dim=1)
        factors = _ratio(used, delivered)
        self._usual = torch.where(used > 0, factors.clamp(_FALL * self._usual, _RISE * self._usual), self._usual)
        # A sparse message may have little or nothing of a tensor's spike, which then shows only in the whole.
        earlier = _ratio(self._last_norms, _FALL * delivered)
        kept = _ratio(factors, self._usual).maximum(earlier.minimum(earlier[-1])).square()
        self._last_norms = torch.where(used > 0, (kept * delivered).nan_to_num_(0.0, 0.0), self._last_norms)
        kept = torch.where(delivered == 0, kept[-1], kept)[:-1]
        if kept.min() < 1:
            self.runner.scale_memories(kept.tolist())

    @override
    def state_dict(self) -> dict[str, Any]:
        self._findings.act()
        return {
            "usual": self._usual,
            "last_norms": self._last_norms,
            "delivered": self._delivered,
            "awaits_update": self._awaits_update,
            "has_updated": self._has_updated,
        }

    @override
    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._findings = Findings()
        self._usual = state["usual"].cpu()
        self._last_norms = state["last_norms"].cpu()
        self._delivered = state["delivered"]
        self._awaits_update = state["awaits_update"]
        self._has_updated = state["has_updated"]


def _norms(parameters: list[Tensor]) -> Tensor:
    """Return the norm of each gradient, on the device of the first parameter."""
    device = parameters[0].device
    gradients = [local(p.grad) if p.grad is not None else torch.zeros(1, device=device) for p in parameters]
    values = [each.coalesce().values() if each.is_sparse else each for each in gradients]
    with torch.no_grad():
        return torch.stack([norm.to(device) for norm in norm_each(values)]).float()


def _ratio(part: Tensor, whole: Tensor) -> Tensor:
    """Return a quotient of at most 1. It is exactly 1 for equal numbers, and 0 for NaN."""
    return torch.where(part >= whole, 1.0, part / whole).nan_to_num_(0.0)
