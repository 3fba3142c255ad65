"""A split model trains and resumes on two mock GPUs as on the CPU. Runs with ``FULL=1``."""

import pytest
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint

from lightning_dopt import Int8, PipelineStrategy
from lightning_dopt.strategies.pipeline.runtime import Direct
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.full import FULL
from tests.support.tiny_lm import CausalLM, TextData, save_chats, save_model

pytestmark = [*MARKS, pytest.mark.skipif(not FULL, reason="starts an interpreter; set FULL=1")]


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


def validation_loss(place, name, chats, lora, folder):
    for steps in (1, 2):
        strategy = PipelineStrategy(schedule="eager_1f1b", activation_link=Direct(Int8()))
        trainer = place.trainer(
            strategy, max_steps=steps, callbacks=[LastCheckpoint(folder)], enable_checkpointing=True
        )
        module = CausalLM(name, lora=lora, lr=0.01, split=True, attention="eager")
        trainer.fit(module, TextData(chats), ckpt_path="last")
    return trainer.callback_metrics["val/loss"].item()


@pytest.mark.parametrize("lora", [0, 2])
def test_trains_as_on_the_cpu(device, lora, tmp_path):
    job = save_model(tmp_path / "model"), save_chats(tmp_path / "chats.jsonl", range(20)), lora
    there, here = (device.run(validation_loss, 2, kind, *job, str(tmp_path / kind)) for kind in (DEVICE, "cpu"))
    assert there == pytest.approx(here, rel=1e-4)
