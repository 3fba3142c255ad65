"""``llm/pretrain``: architectures in small, a length in tokens that can be extended, strategies, and low-rank layers."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm import architecture
from lightning_dopt.recipes.llm.pretrain import Pretraining

import lightning_dopt as dopt
from lightning_dopt.callbacks import LowRank
from lightning_dopt.export import export_checkpoint
from tests.support.tiny_lm import TextData, logits, tokenizer, transformers
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
STEP = 4 * 16
"""Tokens in a step of one rank."""


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The configuration of a 7B model without any weights, and a text."""
    monkeypatch.chdir(tmp_path)
    transformers.LlamaConfig(vocab_size=259, eos_token_id=0, dtype="bfloat16").save_pretrained("llama")
    tokenizer().save_pretrained("llama")
    Path("text.txt").write_text(" ".join(map(str, range(1000))))


def pretrain(strategy="auto", devices=1, model=(), callbacks=(), folder="saves", **options) -> Pretraining:
    small = {"name": "llama", "layers": 2, "width": 16, "samples": 0, "warmup_steps": 2, "lr": 0.01}
    module = Pretraining(**small | dict(model))
    made = trainer(strategy, devices, callbacks=[*callbacks, LastCheckpoint(folder)], gradient_clip_val=1.0, **options)
    made.fit(module, TextData("text.txt", context=16, max_val=8), ckpt_path="last")
    return module


def exported(source="saves/last.ckpt", folder="out"):
    export_checkpoint(source, folder)
    return transformers.AutoModelForCausalLM.from_pretrained(folder)


@pytest.mark.parametrize(
    "kind", ["GPT2", "GPTNeoX", "OPT", "Qwen3", "Gemma3Text", "Mixtral", "Phi3", "Falcon", "Mamba"]
)
def test_architectures_shrink(kind: str) -> None:
    if not hasattr(transformers, f"{kind}Config"):
        pytest.skip(f"this transformers has no {kind}")
    getattr(transformers, f"{kind}Config")(vocab_size=259, pad_token_id=0).save_pretrained(kind)
    model = architecture.create(kind, 2, 16, {}, None)
    assert (model.config.num_hidden_layers, model.get_input_embeddings().weight.shape) == (2, (259, 16))
    assert model.num_parameters() < 150_000


def test_sizes_that_do_not_fit_are_refused() -> None:
    with pytest.raises(ValueError, match="has no entry 'heads'"):
        Pretraining("llama", layers=1, width=16, config={"heads": 2})
    with pytest.raises(ValueError, match="cannot create the model with these options"):
        Pretraining("llama", layers=1, width=16, config={"num_key_value_heads": 3, "num_attention_heads": 2})
    with pytest.raises(ValueError, match=r"--model\.tokens=many must be a whole number"):
        Pretraining("llama", tokens="many")


class Rates(Callback):
    """Keeps the learning rates, and sends SIGTERM in one step."""

    def __init__(self, stop: int = -1) -> None:
        self.rates, self.stop = [], stop

    def on_train_batch_start(self, trainer, *_) -> None:
        self.rates.append(trainer.optimizers[0].param_groups[0]["lr"])
        if trainer.global_step == self.stop:
            os.kill(os.getpid(), signal.SIGTERM)


def test_a_run_that_is_extended_equals_a_longer_one() -> None:
    model, rates = {"tokens": 10 * STEP - 9, "decay": 0.4}, Rates()
    whole = pretrain(model=model, callbacks=[rates], folder="whole")
    assert rates.rates == pytest.approx([0.01 * k for k in (0.5, 1, 1, 1, 1, 1, 1, 0.75, 0.5, 0.25)])
    assert whole.trainer.callback_metrics["val/loss"] < 5
    with pytest.raises(SystemExit):
        pretrain(model=model | {"tokens": 7 * STEP}, callbacks=[Rates(stop=2)])
    assert torch.equal(flat(pretrain(model=model)), flat(whole))
    assert pretrain(model=model | {"tokens": "0.75k"}).global_step == 12
    with pytest.raises(ValueError, match=r"comes from a run with --model\.width 16, not 32"):
        pretrain(model=model | {"width": 32})


class Batches(Callback):
    def __init__(self) -> None:
        self.rows = []

    def on_train_batch_start(self, trainer, module, batch, index) -> None:
        self.rows += [tuple(row) for row in batch[0].tolist()]


@pytest.mark.parametrize("strategy", ["ddp", "slow_link"])
def test_a_finished_run_that_is_extended_continues_with_unseen_text(strategy: str) -> None:
    def job(rank):
        seen = Batches()
        for steps in (12, 24):
            pretrain(strategy, 2, {"tokens": 2 * steps * STEP - 200}, callbacks=[seen])
        return seen.rows

    rows = [row for own in on_ranks(job) for row in own]
    assert len(set(rows)) == len(rows) > 170


def test_the_default_length_and_a_warning_of_too_little_data() -> None:
    with pytest.warns(UserWarning, match="passes over the data"), pytest.raises(SystemExit):
        pretrain(callbacks=[rates := Rates(stop=0), seen := Length()])
    assert (len(rates.rates), seen.tokens_per_parameter) == (1, pytest.approx(20, rel=0.01))


class Length(Callback):
    def on_train_start(self, trainer, module) -> None:
        self.tokens_per_parameter = trainer.max_steps * STEP / module.model.num_parameters()


def test_a_mixture_of_experts_gets_the_loss_of_its_router() -> None:
    transformers.MixtralConfig(vocab_size=259, eos_token_id=0).save_pretrained("llama")
    routers = []
    for weight in (0.0, 10.0):
        module = pretrain(model={"config": {"router_aux_loss_coef": weight}}, folder=str(weight), max_steps=2)
        routers.append(next(p for name, p in module.named_parameters() if name.endswith("gate.weight")))
    assert not torch.allclose(*routers, atol=1e-3)


@pytest.mark.parametrize("strategy", ["slow_link", "sharded", "pipeline", "bucket"])
def test_strategies_count_tokens_and_export(strategy: str) -> None:
    if strategy == "sharded":
        pytest.importorskip("torch", "2.6")

    def job(rank):
        chosen = dopt.SiteStrategy(str(Path("run").absolute())) if strategy == "bucket" else strategy
        module = pretrain(chosen, 2, {"tokens": 24 * STEP - 50}, accumulate_grad_batches=2)
        val = module.trainer.datamodule.val
        return module.global_step, float(module.trainer.callback_metrics["val/loss"]), [val[k] for k in range(len(val))]

    steps, loss, val = on_ranks(job)[0]
    assert steps == (12 if strategy == "pipeline" else 6)
    model = exported("run" if strategy == "bucket" else "saves/last.ckpt")
    targets = torch.cat([each for _, each in val])
    found = torch.cat([model(each[None]).logits[0] for each, _ in val])
    assert torch.nn.functional.cross_entropy(found, targets).item() == pytest.approx(loss, rel=1e-3)
    assert loss < 5.3


@pytest.mark.parametrize("method", ["factored", "lora", "sltrain", "crnet"])
def test_low_rank_layers_train_resume_and_export(method: str) -> None:
    for steps in (2, 4):
        callbacks = [LowRank(2, method, "model.model.layers", init="random")]
        module = pretrain(model={"samples": 1, "sample_tokens": 2}, callbacks=callbacks, max_steps=steps)
    assert module.global_step == 4
    assert sum(p.numel() for p in module.parameters() if p.requires_grad) < module._dense_size
    if method != "crnet":
        torch.testing.assert_close(logits(exported()), logits(module.model), atol=1e-5, rtol=1e-4)
        return
    assert "lowrank.load" in export_checkpoint("saves/last.ckpt", "out")
    torch.testing.assert_close(logits(dopt.lowrank.load("out")), logits(module.model))
