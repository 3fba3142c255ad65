"""``llm/finetune --model.quantize 4``: memory, what ranks and sites compare, checkpoints, the export, and the forecast."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint

import lightning_dopt as dopt
from lightning_dopt.cli.simulate import simulate
from lightning_dopt.export import export_checkpoint
from tests.support.tiny_lm import CausalLM, finetune, logits, save_chats, save_model, tokenizer, transformers
from tests.support.trainer_tools import on_ranks
from tests.support.versions import QUANTIZES, SHARDS

pytest.importorskip("bitsandbytes")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore"), QUANTIZES]
QLORA = {"lora": 2, "quantize": 4}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model, and one with a doubled matrix: it has the same codes, and other scales."""
    folder = tmp_path_factory.mktemp("qlora")
    model = transformers.AutoModelForCausalLM.from_pretrained(save_model(folder / "base"))
    model.model.layers[1].mlp.up_proj.weight.data *= 2
    model.save_pretrained(folder / "doubled")
    tokenizer().save_pretrained(folder / "doubled")
    save_chats(folder / "chats.jsonl", range(40))
    return folder


def run(folder: Path, *args, name="base", model=QLORA, **options):
    return finetune(str(folder / name), str(folder / "chats.jsonl"), *args, model=model, **options)


@pytest.mark.parametrize(("kind", "dtype"), [("llama", "bfloat16"), ("gpt2", "float32")])
def test_it_trains_resumes_and_exports_an_ordinary_adapter(kind, dtype, folder: Path, tmp_path: Path) -> None:
    import peft

    name, model = save_model(tmp_path / kind, kind), QLORA | {"dtype": dtype, "activation_checkpointing": True}

    def steps(count: int, **more):
        options = {
            "callbacks": [LastCheckpoint(str(tmp_path))],
            "max_steps": count,
            "max_epochs": -1,
            "ckpt_path": "last",
        }
        return run(folder, name=name, model=model | more, **options)

    first, module = steps(1), steps(3, samples=1, sample_tokens=2)
    for layer in (each.base_layer for each in module.modules() if hasattr(each, "base_layer")):
        assert layer.weight.nbytes == layer.in_features * layer.out_features // 2
    assert module.trainer.callback_metrics["val/loss"] < first.trainer.callback_metrics["val/loss"]
    assert module._checksum() == first._pretrained
    assert all(".lora_" in key for key in torch.load(tmp_path / "last.ckpt")["state_dict"])
    with pytest.raises(ValueError, match=r"comes from a run with --model\.quantize 4"):
        steps(4, quantize=None)

    export_checkpoint(tmp_path / "last.ckpt", tmp_path / "out")
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype)
    load = transformers.AutoModelForCausalLM.from_pretrained
    quantized = load(name, quantization_config=config, device_map="cpu", torch_dtype=getattr(torch, dtype))
    for layer in quantized.modules():
        # On some CPUs, bitsandbytes repacks the weights for a kernel that cannot take such narrow layers.
        layer.support_avx512bf16_for_cpu = False
    untrained, trained = logits(quantized).float(), logits(module.model).float()
    torch.testing.assert_close(
        logits(peft.PeftModel.from_pretrained(quantized, tmp_path / "out")).float(), trained, atol=0.01, rtol=0
    )
    # Quantizing moves the logits about as far as these three steps, so only the adapter's own effects are compared.
    effect = trained - untrained
    effect_on_plain = logits(peft.PeftModel.from_pretrained(load(name), tmp_path / "out")) - logits(load(name))
    assert (effect_on_plain - effect).norm() < effect.norm() / 2


@pytest.mark.parametrize("strategy", [pytest.param("sharded", marks=SHARDS), "pipeline"])
def test_splitting_the_weights_is_refused(folder: Path, strategy) -> None:
    def job(rank):
        with pytest.raises(ValueError, match="cannot split quantized weights"):
            run(folder, strategy, 2)

    on_ranks(job)


def test_ranks_compare_the_scales(folder: Path) -> None:
    def job(rank):
        with pytest.raises(ValueError, match=r"rank 1 has --model\.name \S+doubled"):
            run(folder, "slow_link", 2, name=("base", "doubled")[rank])
        return [logits(run(folder, strategy, 2).model) for strategy in ("slow_link", "ddp")]

    torch.testing.assert_close(*on_ranks(job), rtol=0, atol=0)


def test_sites_compare_the_scales(folder: Path, tmp_path: Path) -> None:
    one, other = (CausalLM(str(folder / name), **QLORA) for name in ("base", "doubled"))
    assert all(map(torch.equal, one.parameters(), other.parameters()))

    def job(rank):
        run(folder, dopt.SiteStrategy(str(tmp_path / "run"), name="a"), max_steps=2)
        with pytest.raises(ValueError, match="with their scales"):
            run(folder, dopt.SiteStrategy(str(tmp_path / "run"), name="b"), name="doubled", max_steps=4)
        return export_checkpoint(tmp_path / "run", tmp_path / "out")

    assert "PeftModel" in on_ranks(job, 1)[0]


def test_options_that_cannot_work_are_refused(folder: Path, monkeypatch) -> None:
    with pytest.raises(ValueError, match=r"add --model\.lora 8"):
        CausalLM(str(folder / "base"), quantize=4)
    with pytest.raises(ValueError, match="must be 4"):
        CausalLM(str(folder / "base"), lora=2, quantize=8)
    monkeypatch.setattr("transformers.__version__", "4.52.4")
    with pytest.raises(ValueError, match=r"^--model\.quantize=4: needs .* 'transformers>=4\.53'$"):
        CausalLM(str(folder / "base"), **QLORA)


def test_the_forecast_for_7b_is_near_the_shapes_of_llama() -> None:
    with torch.device("meta"):
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig())
    matrices = [p.shape for p in model.model.layers.parameters() if p.dim() == 2]
    quantized, size = sum(map(math.prod, matrices)), model.num_parameters()
    adapters = 8 * sum(map(sum, matrices))
    lines = simulate(f"diloco -n 2 --steps 10 --parameters {size} --lora 8 --quantize 4".split()).splitlines()
    assert int(lines[0].split()[0].replace(",", "")) == pytest.approx(adapters, rel=0.05)
    memory = 2 * (size - quantized) + quantized // 2 + 4 * quantized // 64 + 16 * adapters
    assert 1e9 * float(lines[-3].split()[4]) == pytest.approx(memory, rel=0.02)
