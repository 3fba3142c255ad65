"""Finds gradient masks, so that a plan can spare the masked elements or refuse them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, MutableMapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils import later as _later
from lightning_dopt._utils.part import Part
from lightning_dopt.compress.memory import Rounded
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.spreading import may_spread, spreader
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync

STEPS = 2
"""Steps that are watched; the second sees hooks that were registered after the engine was made."""
EVERY = 8
"""After those, the hooks on parameters are watched in one of this many steps, and after a write or a new hook."""
RARELY = 64
"""The same for masks after backward, which cost more to find."""
_NOTICEABLE = 1e-3
"""Elements below this share of the largest may become zero by rounding."""


class MaskedGradients(Carried):
    """Watches some steps for user code that sets elements of a gradient to zero. It refuses that if the plan would move them.

    Zeros alone prove nothing: most rows of an embedding have them in most steps. A mask shows in an element that backward gave
    a value and that is zero afterwards: after a hook on the parameter or, if ranks exchange weights, after the optimizer's step.
    Where ranks exchange gradients, masks outside of hooks act on the result, and so they hold.

    Args:
        plan: The engine's plan.
        parameters: Trainable parameters by name.
        size: World size.
    """

    key = "masked"

    def __init__(self, plan: Plan, parameters: Mapping[str, Tensor], size: int) -> None:
        self.plan = plan
        self.parameters = parameters
        self.size = size
        syncs = [sync for sync in plan if sync.what.slot in ("parameters", "gradients")]
        lossy = [sync for sync in syncs if plan.outer_step or may_spread(sync)]
        self._syncs: dict[str, Sync] = {name: sync for sync in lossy for name in selected(sync, parameters)}
        self.watches = bool(self._syncs)
        self.after_backward_every: int | None = RARELY
        """A multiple of :data:`EVERY`; ``None`` if no code of the user runs between backward and the optimizer's update."""
        self._step = 1
        self._spreaders: dict[int, Part | None] = {}
        self._until_step = not plan.corrections and all(sync.what.slot != "gradients" for sync in plan)
        """Whether only the user changes gradients between backward and the end of the step."""
        self.names: set[str] = set()
        """The parameters that were found masked, under syncs that can spare them."""
        self.new: Tensor | None = None
        """Whether this step has shown a mask, as a flag on the device. It adds to :attr:`names` a little later."""
        self._after_backward: dict[str, Tensor] = {}
        self._undo: list[Callable[[], None]] = []
        self._suspects_until = 0
        """The last step to watch after a write or a new hook. There are two, since the first backward pass may be over already."""
        self._keys = self._hook_keys()
        self._watch()

    @property
    def nbytes(self) -> int:
        """Bytes of the notes between backward and the end of one of the first steps, with the scratch to take them."""
        if not self._until_step:
            return 0
        watched = [self.parameters[name] for name in self._syncs]
        return sum(p.numel() for p in watched) + max((p.nbytes for p in watched), default=0)

    def before_step(self) -> None:
        """Watch the coming step if a hook is new, or if weights were written, as by pruning."""
        keys, self._keys = self._keys, self._hook_keys()
        if self._keys - keys:
            self._suspects_until = self._step + 1
        if self._step <= self._suspects_until:
            self.close()
            self._watch()

    def _hook_keys(self) -> set[int]:
        tables = (hooks for name in self._syncs for hooks, _ in _hooks(self.parameters[name]))
        return {key for hooks in tables for key, hook in hooks.items() if _is_of_user(hook)}

    @override
    def forget_weights(self, names: Collection[str]) -> None:
        if names:
            self._suspects_until = self._step + 1

    def stepped(self) -> None:
        """After the optimizer's update, while it :attr:`watches`.

        Raises:
            ValueError: a gradient was masked, and the plan does not keep zeros.
        """
        self._step += 1
        self.new = None
        watches_next = self._step <= max(STEPS, self._suspects_until) or self._step % EVERY == 0
        if not (self._undo or watches_next):
            return
        for name, before in self._after_backward.items():
            gradient = self.parameters[name].grad
            if gradient is not None and gradient.layout == torch.strided:
                # A gradient of only zeros is no mask: zero_grad may have cleared it.
                self._compare(name, before & gradient.any(), gradient)
        self.close()
        if watches_next:
            self._watch()

    @override
    def state_dict(self) -> list[str] | None:
        return sorted(self.names) or None

    @override
    def load_state_dict(self, state: list[str]) -> None:
        # The lanes and the fitter share this set, so it is changed in place.
        self.names.update(state)

    @override
    def close(self) -> None:
        """Leave the parameters' hooks as the user set them."""
        for undo in self._undo:
            undo()
        self._undo = []
        self._after_backward = {}

    def _watch(self) -> None:
        """Wrap the user's hooks for the coming step, and note the gradients after backward if that is due."""
        notes = self._until_step
        if self._step > STEPS:
            every = self.after_backward_every
            notes = notes and every is not None and (self._step % every == 0 or self._step <= self._suspects_until)
        self._found = partial(self._act, self._step)
        for name in self._syncs:
            parameter = self.parameters[name]
            if parameter.is_meta or not (parameter.requires_grad and parameter.is_leaf):
                continue
            for hooks, accumulated in _hooks(parameter):
                for key, hook in list(hooks.items()):
                    if _is_of_user(hook):
                        hooks[key] = _WatchedHook(hook, accumulated, partial(self._compare, name))
                        self._undo.append(partial(_unwrap, hooks, key))
            if notes:
                handle = parameter.register_post_accumulate_grad_hook(_RecordNonzero(self._after_backward, name))  # type: ignore[no-untyped-call]
                self._undo.append(handle.remove)

    def _compare(self, name: str, before: Tensor, after: Tensor) -> None:
        masked = before & (after == 0)
        is_masked = masked.any()
        self.new = is_masked if self.new is None else is_masked | self.new.to(is_masked.device)
        weights = self.parameters[name].detach()
        holds_values = (masked & (weights != 0)).any() if weights.shape == masked.shape else is_masked
        _later.read(torch.stack([is_masked, holds_values]), partial(self._found, name))

    def _act(self, step: int, name: str, flags: list[float]) -> None:
        is_masked, holds_values = flags
        if not is_masked or name in self.names:
            return
        sync = self._syncs[name]
        # The search runs the codec on probes, so it is done only when needed, and once.
        if id(sync) not in self._spreaders:
            self._spreaders[id(sync)] = spreader(self.plan, sync, self.size)
        component = self._spreaders[id(sync)]
        # Rounding keeps zeros exactly. Of other weights it keeps the mean as far as their dtype does, which justifies no late stop.
        if component is None or (component == Rounded() and (step > STEPS or not holds_values)):
            if sync.isotropic or self.plan.fit_link or self.plan.fits_codec or self.plan.outer_step:
                self.names.add(name)
            return
        late = "mask it in on_before_optimizer_step, " if sync.what.slot == "gradients" else ""
        when = f"step {step}: " if step > STEPS else ""
        raise RefusalError(
            f"{when}the gradient of {name!r} is masked, but {component!r} would move the masked elements: {late}make the "
            "trained part a parameter of its own, or use a plan that keeps zeros, such as DiLoCoStrategy or CompressedDDPStrategy"
        )


class _WatchedHook:
    """A hook of the user, which reports the elements that had a value before it, and the gradient after it."""

    def __init__(self, hook: Callable[[Tensor], Any], accumulated: bool, report: Callable[[Tensor, Tensor], None]):
        self.hook = hook
        self.accumulated = accumulated
        self.report = report

    def __call__(self, argument: Tensor) -> Any:
        before = _clearly_nonzero(self._gradient(argument))
        result = self.hook(argument)
        after = self._gradient(argument)
        if isinstance(result, Tensor):
            after = result
        if before is not None and after is not None and after.layout == torch.strided:
            self.report(before, after)
        return result

    def _gradient(self, argument: Tensor) -> Tensor | None:
        # A hook after accumulation gets the parameter, and one before it gets the gradient.
        if self.accumulated:
            return argument.grad
        return argument


class _RecordNonzero:
    """A hook that notes which elements of the accumulated gradient have a value."""

    def __init__(self, notes: dict[str, Tensor], name: str) -> None:
        self.notes = notes
        self.name = name

    def __call__(self, parameter: Tensor) -> None:
        nonzero = _clearly_nonzero(parameter.grad)
        if nonzero is not None:
            self.notes[self.name] = nonzero


def _clearly_nonzero(gradient: Tensor | None) -> Tensor | None:
    """Return which elements are clearly not zero; none, if one is not finite. ``None`` for sparse and empty gradients."""
    if gradient is None or gradient.layout != torch.strided or not gradient.numel():
        return None
    size = gradient.detach().abs()
    return size > _NOTICEABLE * size.max()


def _hooks(parameter: Tensor) -> list[tuple[MutableMapping[int, Any], bool]]:
    """Return the hooks before and after accumulation, each with whether it is the latter. torch has no public way to them."""
    found = ((parameter._backward_hooks, False), (parameter._post_accumulate_grad_hooks, True))
    return [(hooks, accumulated) for hooks, accumulated in found if hooks]


def _is_of_user(hook: Callable[..., Any]) -> bool:
    """Return whether a hook can be a mask, also while it is watched."""
    module = str(getattr(getattr(hook, "func", hook), "__module__", ""))
    return isinstance(hook, _WatchedHook) or not module.startswith("lightning_dopt.engine.")


def _unwrap(hooks: MutableMapping[int, Any], key: int) -> None:
    # The user may have removed the hook meanwhile.
    if isinstance(hooks.get(key), _WatchedHook):
        hooks[key] = hooks[key].hook
