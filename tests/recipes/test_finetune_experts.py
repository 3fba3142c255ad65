"""LoRA reaches the experts of a mixture, its export has them, and QLoRA is refused where it would save little."""

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning_dopt.recipes.llm.finetune import CausalLM, experts

from lightning_dopt import export
from tests.support.tiny_lm import finetune, logits, save_chats, tokenizer, transformers

peft = pytest.importorskip("peft", "0.18")
pytest.importorskip("transformers", "5.2")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
SEVEN = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
KINDS = {
    "qwen3_moe": {"num_experts": 8, "moe_intermediate_size": 32},
    "gpt_oss": {"num_local_experts": 8},
    "granitemoe": {"num_local_experts": 8},
    "mixtral": {"num_local_experts": 8},
}


def saved(folder, kind):
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "head_dim": 16}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "num_experts_per_tok": 2}
    tokens = {"vocab_size": 259, "bos_token_id": 0, "eos_token_id": 0, "pad_token_id": None}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **sizes, **tokens, **KINDS[kind])
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "base")
    tokenizer().save_pretrained(folder / "base")
    return str(folder / "base")


def trained(model):
    return {name[name.index("layers") :]: p.shape for name, p in model.named_parameters() if p.requires_grad}


@pytest.mark.parametrize(("kind", "names"), [("qwen3_moe", SEVEN), ("mixtral", ["q_proj", "w1", "w2", "w3"])])
def test_the_usual_names_give_the_adapters_of_peft(tmp_path, kind, names):
    base = saved(tmp_path, kind)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    expected = trained(peft.get_peft_model(model, peft.LoraConfig(r=4, target_modules=names)))
    assert any("experts" in name for name in expected)
    assert trained(CausalLM(base, lora=4, lora_targets=names)) == expected


@pytest.mark.parametrize(
    ("kind", "names"),
    [*((kind, ["all-linear", "experts"]) for kind in KINDS), ("gpt_oss", SEVEN), ("gpt_oss", ["experts"])],
)
def test_the_merged_export_has_the_trained_experts(tmp_path, kind, names):
    base = saved(tmp_path, kind)
    saver = ModelCheckpoint(tmp_path, "last")
    chats = save_chats(tmp_path / "chats.jsonl", range(12))
    module = finetune(base, chats, model={"lora": 2, "lora_targets": names}, callbacks=[saver])
    export.export_checkpoint(saver.best_model_path, tmp_path / "out", merge=True)
    before, after = (transformers.AutoModelForCausalLM.from_pretrained(name) for name in (base, tmp_path / "out"))
    torch.testing.assert_close(logits(after), logits(module.model), atol=1e-5, rtol=0)
    stacks = experts.experts_of(before)
    assert len(stacks) == 4
    assert not any(torch.equal(stack, after.get_parameter(name)) for name, stack in stacks.items())


def test_an_unknown_name_is_refused_with_those_of_the_experts(tmp_path):
    with pytest.raises(ValueError, match=r"lora_targets.*'w7'.*experts"):
        CausalLM(saved(tmp_path, "gpt_oss"), lora=4, lora_targets=["q_proj", "w7"])


@pytest.mark.parametrize(("kind", "is_said"), [("gpt_oss", True), ("qwen3_moe", False)])
def test_frozen_experts_are_named(tmp_path, monkeypatch, kind, is_said):
    lines = []
    monkeypatch.setattr(experts, "rank_zero_info", lines.append)
    module = CausalLM(saved(tmp_path, kind), lora=4)
    assert bool(lines) == is_said != any("experts" in name for name in trained(module))


def test_four_bits_are_refused_with_the_weights_that_would_stay(tmp_path):
    pytest.importorskip("bitsandbytes")
    base = saved(tmp_path, "qwen3_moe")
    with pytest.raises(ValueError, match=r"quantize=4: .* experts .* 49,152 of the 57,344"):
        CausalLM(base, lora=4, quantize=4)
    assert CausalLM(base, lora=4, quantize=4, ignore_weights=["*.experts.*"]).model.is_loaded_in_4bit
