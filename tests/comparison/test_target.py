"""The cost to a target, and the running mean of the weights."""

from __future__ import annotations

from typing import Any

import pytest
from lightning.pytorch.strategies import DDPStrategy

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from tests.support.compared import Net, compared, curve


@pytest.mark.parametrize(("unit", "cost"), [("steps", "step"), ("bytes", "bytes"), ("seconds", "seconds")])
def test_the_cost_to_a_target_lies_between_two_validations(unit: str, cost: str) -> None:
    first, second, _ = curve(steps=9, validations=3)
    result = compared(steps=9, validations=3, target=0.75 * first["loss"] + 0.25 * second["loss"], target_in=unit)
    assert result.trials[0].curve == [first, second]
    assert result.scores("it") == pytest.approx([0.75 * first[cost] + 0.25 * second[cost]])
    assert f"{unit} to " in str(result)


class ShowsWeights(Net):
    def __init__(self) -> None:
        super().__init__(norm=True)

    def validation_step(self, batch: Any) -> None:
        self.log_dict({"loss": self.layers[-1].bias[0], "buffer": self.layers[1].running_mean[0]})


@pytest.mark.parametrize("method", ["ddp", "gossip", dopt.plans.fedavg(2, 0.5)], ids=["ddp", "gossip", "fedavg"])
def test_the_running_mean_is_that_of_the_models_of_an_unchanged_run(method: Any) -> None:
    points = curve(method, ShowsWeights, ranks=4, steps=10, validations=10)
    last = curve(method, ShowsWeights, ranks=4, steps=10, average_weights=True)[-1]
    length = points[0]["step"]
    for name in ("loss", "buffer"):
        mean = sum(point[name] * (point["step"] ** 9 - (point["step"] - length) ** 9) for point in points) / 10**9
        assert last[name] == pytest.approx(mean, rel=1e-5)
        assert last[name] != pytest.approx(points[-1][name], rel=1e-5)
    assert (last["bytes"], last["seconds"]) == (points[-1]["bytes"], points[-1]["seconds"])


@pytest.mark.parametrize(
    "options",
    [
        {"target_in": "steps"},
        {"target_in": "hours", "target": 1.0},
        {"target_in": "seconds", "target": 1.0, "method": DDPStrategy()},
        {"average_weights": True, "real": True},
        {"average_weights": True, "method": "async_gossip"},
        {"average_weights": True, "method": dopt.GossipStrategy(evaluate="local")},
    ],
)
def test_refusals_name_the_option(options: dict[str, Any]) -> None:
    with pytest.raises(RefusalError, match=next(iter(options))):
        compared(**options)
