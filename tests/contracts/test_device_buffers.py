"""On the mock GPU, the comparison of buffers does not hold up the host, and so finds a late change one step later."""

import pytest
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

import lightning_dopt as dopt
from tests.support.buffered import LATE, Buffered, unequal_steps
from tests.support.device_tools import DEVICE, MARKS, device_ranks, waits
from tests.support.trainer_tools import flat

pytestmark = MARKS


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def fit(place, kind, callbacks=(), path=None, strategy="compressed_ddp"):
    module = Buffered(kind)
    made = place.trainer(strategy, max_steps=12, callbacks=list(callbacks), log_every_n_steps=50)
    made.fit(module, [0] * 100, ckpt_path=path)
    return module


def counted(place, kind, strategy="compressed_ddp"):
    counts = []
    module = fit(place, kind, [LambdaCallback(on_train_batch_start=lambda *_: counts.append(waits()))], None, strategy)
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


def test_neither_the_choice_of_a_codec_nor_rounded_factors_wait_for_the_device(device):
    assert device.run(waits_of_adaptive_ddp, 3, DEVICE) == 3 * [[[], []]]


def waits_of_adaptive_ddp(place):
    pinned = dopt.CompressedDDPStrategy(dopt.LowRank(1, min_ratio=0.1, bits=4))
    return [counted(place, "center", strategy)[1] for strategy in ("adaptive_ddp", pinned)]


def resumed(place):
    saving = ModelCheckpoint(place.folder, "{step}", every_n_train_steps=LATE + 2, save_top_k=-1)
    whole = fit(place, "late", [saving])
    return flat(fit(place, "late", path=place.folder / f"step={LATE + 2}.ckpt")).equal(flat(whole))


def test_a_checkpoint_keeps_a_comparison_that_the_host_has_not_read(device):
    assert device.run(resumed, 2, DEVICE) == [True, True]
