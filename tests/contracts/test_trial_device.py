"""The trial of ``slow_link`` on the mock GPU: it times the device's work, and never waits for it in a step."""

import importlib
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback

from benchmarks.gpu.hosted_machine import Layers
from lightning_dopt import SlowLinkStrategy
from lightning_dopt.strategies import slow_link
from tests.support.device_tools import DEVICE, MARKS, device_ranks

pytestmark = MARKS
WORK = 0.05


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def fit(place, is_timed):
    waits = []
    note = LambdaCallback(on_train_batch_end=lambda *_: waits.append(torch.ops.far.own_waits()))
    module = Layers(2, 16, partial(importlib.import_module("tests.support.pretended_gpu").launch, WORK))
    context = nullcontext() if is_timed else mock.patch.object(slow_link, "Trial", return_value=None)
    with context, mock.patch.object(slow_link, "rank_zero_info") as info:
        place.trainer(SlowLinkStrategy(8), max_steps=18, callbacks=[note]).fit(module, [0] * 20)
    return waits[-1] - waits[0], [word for call in info.call_args_list for word in call.args[0].split()]


def test_the_work_of_the_device_counts_for_its_batch_and_no_step_waits_for_that(device):
    ((untimed_waits, _),), ((waits, words),) = (device.run(fit, 1, DEVICE, is_timed) for is_timed in (False, True))
    assert waits == untimed_waits
    # The work takes at least so long, whatever the load is.
    assert float(words[words.index("--batch_seconds") + 1]) >= WORK
