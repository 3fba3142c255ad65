"""Times a fit on one rank, and writes the ``dopt simulate`` command that forecasts the same job on more machines."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, Literal

from lightning_dopt._utils.patch import patch
from lightning_dopt.engine.device_clock import DeviceClock
from lightning_dopt.strategies.replica.fit import Fit

Phase = Literal["batch", "optimizer", "round", "validation", "checkpoint", "ignored"]
"""A batch has all that a smaller one would shorten: loading, forward and backward. The hooks at an epoch's end count
for the optimizer, since each machine runs them whole, too."""
_WARM_UP = 2
"""The first steps compile and allocate, so they are not timed."""
_ADVICE = "To forecast more machines, add your link, as in --mbit 50 --ms 25, and set the --steps of the whole job:"


class Trial:
    """Divides the time of training into phases, on the clock of the device. No step waits for the device.

    It needs a CPU or a device with streams. On another device, queued work would count for the wrong phase.

    Args:
        fit: Has the engine, which takes its rounds on one rank too.
    """

    def __init__(self, fit: Fit) -> None:
        self._driver = driver = fit.driver
        self._freezing = fit.replica.freezing
        self._clock = DeviceClock(driver.engine.flat.lanes[0].live.device)
        self._first_step = driver.engine.step
        self._pauses: set[int] = set()
        """The steps that a validation or a checkpoint has followed."""
        self._phases: deque[Phase] = deque(["ignored"])
        """Those that the device has not finished. The last is the present one."""
        self._seconds: defaultdict[Phase, float] = defaultdict(float)
        self._patches = ExitStack()
        self._patches.callback(patch(driver, after_step=partial(self._after_step, driver.after_step)))
        self._patches.callback(patch(fit, end_epoch=partial(self._end_epoch, fit.end_epoch)))

    def enter(self, phase: Phase) -> None:
        """End the present phase, and begin another."""
        self._driver.uncompiled(self._enter, phase)

    def _enter(self, phase: Phase) -> None:
        steps = self._driver.engine.step - self._first_step
        if phase in ("validation", "checkpoint"):
            self._pauses.add(steps)
        elif steps < _WARM_UP:
            phase = "ignored"
        self._clock.lap()
        self._phases.append(phase)
        self._collect()

    def _collect(self) -> None:
        for seconds in self._clock.take():
            self._seconds[self._phases.popleft()] += seconds

    def step(self, update: Callable[[Callable[[], Any]], Any], closure: Callable[[], Any]) -> Any:
        """Take an optimizer step. The batch ends with its closure."""

        def timed_closure() -> Any:
            loss = closure()
            self.enter("optimizer")
            return loss

        output = update(timed_closure)
        self.enter("batch")
        return output

    def _after_step(self, after_step: Callable[[], None]) -> None:
        self.enter("round")
        after_step()
        self.enter("batch")

    def _end_epoch(self, end_epoch: Callable[[], None]) -> None:
        self.enter("optimizer")
        end_epoch()

    def end(self, options: Mapping[str, object]) -> str:
        """Stop timing, and return the command with the given options of the method; nothing before the first whole round."""
        self._patches.close()
        engine = self._driver.engine
        steps = engine.step - self._first_step
        timed = steps - _WARM_UP
        length = engine.plan.syncs[-1].when.period
        if length is None or timed < length:
            return ""
        self._clock.lap()
        self._clock.wait()
        self._collect()
        # The engine may have a thawed weight that nothing steps.
        held = {p for each in self._driver.trainer.optimizers for group in each.param_groups for p in group["params"]}
        trained = self._freezing.ever_trained()
        parameters = sum(weight.numel() for weight in held if weight.requires_grad or weight in trained)
        counts = {"parameters": parameters, "steps": steps}
        times: dict[Phase, float] = {"batch": timed, "optimizer": timed, "round": timed / length}
        if pauses := len(self._pauses):
            counts["validate_every"] = max(1, steps // pauses)
            times |= {"validation": pauses, "checkpoint": pauses}
        words = [f"--{name} {value}" for name, value in {**options, **counts}.items()]
        words += [f"--{phase}_seconds {self._seconds[phase] / count:.3g}" for phase, count in times.items()]
        return f"{_ADVICE}\n  dopt simulate slow_link -n 2 {' '.join(words)}"
