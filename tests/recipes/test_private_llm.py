"""``llm/private``: LoRA with differential privacy, on sites that tell each other nothing of their examples."""

from __future__ import annotations

import json
import os
import uuid
from pathlib import Path
from unittest import mock

import pytest
import torch

from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.cli import BadInputError, main
from lightning_dopt.cli.training import train
from lightning_dopt.comm import plain
from lightning_dopt.privacy.budget import Budget
from lightning_dopt.processes import stop_step
from tests.support.tiny_lm import finetune, save_chats, save_model
from tests.support.trainer_tools import on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_model(tmp_path_factory.mktemp("llama"))


def test_the_configuration_spends_its_budget(llama: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = f"--model.name {llama} --data.path {save_chats(tmp_path / 'chats.jsonl', range(20))} --data.batch_size 16"
    short = (
        "--trainer.max_steps 2 --trainer.accelerator cpu --trainer.devices 1 --trainer.strategy auto --model.samples 0"
    )
    main(["fit", "-c", "llm/private", *options.split(), *short.split(), "--model.activation_checkpointing", "true"])
    saved = torch.load("runs/llm_private/checkpoints/last.ckpt", weights_only=False)
    budget = Budget(1e-5)
    budget.history = saved["callbacks"]["DifferentialPrivacy"]["history"]
    ((_, rate, steps),) = budget.history
    assert (steps, rate < 1) == (2, True)
    assert 7.8 < budget.epsilon() <= 8
    assert all(".lora_" in name and value.any() for name, value in saved["state_dict"].items())
    (file,) = Path("runs").rglob("readings.jsonl")  # other machines get these
    readings = [json.loads(line) for line in file.read_text().splitlines()]
    assert readings[-1]["step"] == 2
    assert not any(reading.get(name) for reading in readings for name in ("samples", "loss_sum", "losses"))


def test_the_command_refuses_in_one_line(llama: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = f"--model.name {llama} --data.path {save_chats(tmp_path / 'chats.jsonl', range(20))} --data.batch_size 16"
    short = "--trainer.accelerator cpu --trainer.devices 1 --trainer.strategy auto --trainer.accumulate_grad_batches 2"
    with pytest.raises(BadInputError, match="each batch of a PoissonSampler is a step"):
        train(["fit", "-c", "llm/private", *options.split(), *short.split()])


def test_sites_tell_each_other_nothing_that_depends_on_an_example(llama: str, tmp_path: Path) -> None:
    def job(rank):
        os.chdir(tmp_path)

        def fit(numbers, **data):
            path = save_chats(tmp_path / f"{rank}.jsonl", numbers)
            callbacks = [DifferentialPrivacy(at_once=1)]
            with (
                mock.patch.object(plain, "all_gather", wraps=plain.all_gather) as sent,
                mock.patch.object(stop_step, "uuid", **{"uuid4.return_value": (drawn := uuid.uuid4())}),
            ):
                made = finetune(
                    llama, path, "slow_link", 2, {"lora": 1}, {"batch_size": 4, **data}, callbacks=callbacks, max_steps=1,
                    val_check_interval=1,
                ).trainer  # fmt: skip
            # The last line of a fit gathers how long each rank has waited. The guide names time as a side channel.
            *calls, closing = sent.call_args_list
            ((nbytes, _),) = closing.args
            return made, repr([*calls, nbytes]).replace(drawn.hex, "a random name in the store")

        with pytest.raises(ValueError, match=r"the same number of examples.*--data\.same_data"):
            fit(range(12))
        assert len(fit(range(12), same_data=True)[0].train_dataloader.sampler.indices) == 5
        made, told = fit(range(100 * rank, 100 * rank + 12), same_data=False)
        assert len(made.train_dataloader.sampler.indices) == 10
        other, told_of_others = fit(range(1000 + 50 * rank, 1012 + 50 * rank), same_data=False)
        assert "examples" in told
        assert told == told_of_others
        assert made.datamodule.state_dict() == other.datamodule.state_dict()
        return float(made.callback_metrics["val/loss"])

    first, second = on_ranks(job, timeout=200)
    assert first != second  # held-out examples are private, too
