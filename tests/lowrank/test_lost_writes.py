"""A write into a product of factors has no effect, so the callback warns of it."""

import warnings

import pytest
from lightning.pytorch.callbacks import LambdaCallback
from torch import nn

from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.lost_writes import LostWrites
from tests.support.trainer_tools import Regressor, regression, trainer


class Subclass(nn.Linear):
    pass


def is_warned(method, layer, hook, use):
    def net():
        blocks = nn.Sequential(*(nn.Sequential(layer(8, 8), nn.Tanh()) for _ in range(4)))
        return nn.Sequential(nn.Linear(4, 8), blocks, nn.Linear(8, 1))

    def uses(_, module, *others):
        for block in module.net[1]:
            use(block[0].weight)

    callbacks = [LambdaCallback(**{hook: uses}), LowRank(2, method, blocks="net.1")]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer("auto", 1, max_epochs=2, callbacks=callbacks).fit(Regressor(net), regression(8))
    assert LostWrites.active is None
    return any("has no effect" in str(each.message) for each in caught)


@pytest.mark.parametrize("hook", ["on_fit_start", "on_after_backward", "on_train_batch_end", "on_train_epoch_end"])
@pytest.mark.parametrize(
    ("method", "layer"), [("factored", nn.Linear), ("factored", Subclass), ("sltrain", nn.Linear), ("grass", nn.Linear)]
)
def test_a_write_gets_a_warning_and_a_read_none(method, layer, hook):
    assert is_warned(method, layer, hook, lambda weight: weight.data.clamp_(-0.01, 0.01))
    assert not is_warned(method, layer, hook, lambda weight: weight.data.clamp(-0.01, 0.01))
