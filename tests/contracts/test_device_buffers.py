"""On the mock GPU, the comparison of buffers does not hold up the host, and so finds a late change one step later."""

import pytest
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from tests.support.buffered import LATE, Buffered, unequal_steps
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits
from tests.support.trainer_tools import flat

pytestmark = MARKS


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def fit(place, kind, callbacks=(), path=None):
    module = Buffered(kind)
    made = place.trainer("compressed_ddp", max_steps=12, callbacks=list(callbacks), log_every_n_steps=50)
    made.fit(module, [0] * 100, ckpt_path=path)
    return module


def counted(place, kind):
    counts = []
    module = fit(place, kind, [LambdaCallback(on_train_batch_start=lambda *_: counts.append(waits()))])
    waiting = [step for step in range(3, 11) if counts[step] != counts[step + 1]]
    return {step: table.cpu() for step, table in module.read.items()}, waiting


@pytest.mark.parametrize(
    ("kind", "unequal", "waiting"),
    [("codebook", [], []), ("center", [], []), ("late on one rank", [LATE + 1], [LATE + 2])],
)
def test_only_the_step_that_finds_a_change_waits_for_the_device(device, kind, unequal, waiting):
    tables, found = zip(*device.run(counted, 2, DEVICE, kind), strict=True)
    assert unequal_steps(tables) == unequal
    assert found == (waiting, waiting)


def resumed(place):
    saving = ModelCheckpoint(place.folder, "{step}", every_n_train_steps=LATE + 2, save_top_k=-1)
    whole = fit(place, "late", [saving])
    return flat(fit(place, "late", path=place.folder / f"step={LATE + 2}.ckpt")).equal(flat(whole))


def test_a_checkpoint_keeps_a_comparison_that_the_host_has_not_read(device):
    assert device.run(resumed, 2, DEVICE) == [True, True]
