"""An export of a model with an adapter of peft has the logits of the trained model, or is refused."""

import os
from unittest import mock

import pytest
import torch

from lightning_dopt import export

peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

WORDS = 40
OPTIONS = {
    "plain": {},
    "rslora": {"use_rslora": True},
    "dora": {"use_dora": True},
    "patterns": {"alpha_pattern": {"v_proj": 32}, "rank_pattern": {"q_proj": 2}},
    "pissa": {"init_lora_weights": "pissa"},
    "tied table": {"target_modules": ["q_proj", "embed_tokens"]},
    "tied head": {"target_modules": ["q_proj", "lm_head"]},
    "saved table": {"modules_to_save": ["embed_tokens"]},
    "saved both": {"modules_to_save": ["embed_tokens", "lm_head"]},
}


@pytest.fixture(autouse=True)
def base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=WORDS, tie_word_embeddings=True, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained("base")


def lora(name):
    options = {"r": 4, "task_type": "CAUSAL_LM", "target_modules": ["q_proj", "v_proj"]}
    return peft.LoraConfig(**options | OPTIONS[name])


def logits(model):
    return model.eval()(torch.arange(model.config.vocab_size)[None]).logits.detach()


def save(config, merge=False, wraps=True, added=0, before=lambda model: model, **loading):
    """Write `last.ckpt`, and return the logits of its model."""
    words = tokenizers.models.WordLevel({f"w{k}": k for k in range(WORDS + added)}, "w0")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(words), eos_token="w1")
    model = transformers.LlamaForCausalLM.from_pretrained(os.path.abspath("base"), **loading)
    model.resize_token_embeddings(WORDS + added, mean_resizing=False)
    if wraps:
        model = peft.get_peft_model(model, config)
    else:
        model.add_adapter(config)
    for weight in model.parameters():
        if weight.requires_grad:
            weight.data += 0.1 * torch.randn_like(weight)
    model = before(model)
    about = export.describe(model, tokenizer, merge=merge)
    torch.save({"state_dict": model.state_dict(prefix="model."), export.KEY: about}, "last.ckpt")
    return logits(model)


def exported(**options):
    export.export_checkpoint("last.ckpt", "out", **options)
    assert not os.path.exists("out/adapter_config.json")
    return logits(transformers.AutoModelForCausalLM.from_pretrained("out"))


@pytest.mark.parametrize("wraps", [True, False])
@pytest.mark.parametrize("name", OPTIONS)
def test_a_described_merge_has_the_trained_logits(name, wraps):
    trained = save(lora(name), merge=True, wraps=wraps)
    torch.testing.assert_close(exported(), trained, atol=1e-5, rtol=0)


@pytest.mark.parametrize("added", [0, 3])
@pytest.mark.parametrize("name", OPTIONS)
def test_a_merge_of_the_command_has_the_trained_logits(name, added):
    trained = save(lora(name), added=added)
    torch.testing.assert_close(exported(merge=True), trained, atol=1e-5, rtol=0)


def test_the_printed_line_loads_an_adapter_with_added_tokens():
    trained = save(lora("plain"), added=3)
    line = export.export_checkpoint("last.ckpt", "out")
    loaded = eval(line.partition("load it with ")[2], {"peft": peft})
    torch.testing.assert_close(logits(loaded), trained, atol=1e-5, rtol=0)


@pytest.mark.parametrize("merge", [False, True])
def test_prompt_tuning_is_saved_with_a_warning_and_refused_at_the_export(merge):
    with pytest.warns(UserWarning, match="describe: PROMPT_TUNING cannot be exported"):
        save(peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3), merge=merge)
    with pytest.raises(ValueError, match="PROMPT_TUNING cannot be exported"):
        export.export_checkpoint("last.ckpt", "out")


@pytest.mark.parametrize("in_describe", [False, True])
def test_an_adapter_that_is_merged_during_the_save_counts_once(in_describe):
    trained = save(lora("plain"), merge=in_describe, before=lambda model: model.merge_adapter() or model)
    torch.testing.assert_close(exported(merge=not in_describe), trained, atol=1e-5, rtol=0)


def test_an_adapter_that_was_merged_and_unloaded_gives_a_whole_model():
    trained = save(lora("plain"), before=lambda model: model.merge_and_unload())
    torch.testing.assert_close(exported(), trained, atol=1e-5, rtol=0)


@pytest.mark.parametrize("in_describe", [False, True])
@pytest.mark.parametrize("options", [{}, {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}])
def test_an_own_qlora_is_merged_into_the_rounded_weights(options, in_describe):
    pytest.importorskip("bitsandbytes")
    pytest.importorskip("transformers", "4.53")
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=WORDS, **sizes)).save_pretrained("base")
    four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, **options)
    trained = save(lora("plain"), merge=in_describe, quantization_config=four_bits, device_map="cpu")
    # On a CPU, bitsandbytes may compute in bfloat16. The unrounded weights are 0.06 away or more.
    assert (exported(merge=not in_describe) - trained).norm() < 0.01 * trained.norm()


def test_a_stored_description_of_prompt_tuning_is_refused_at_the_export():
    with mock.patch.multiple("lightning_dopt.export.causal_lm", obstacle=lambda _: "", _adapted=lambda _: {"": None}):
        save(peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3))
    with pytest.raises(ValueError, match="PROMPT_TUNING"):
        export.export_checkpoint("last.ckpt", "out")


def test_only_the_active_adapter_counts():
    model = peft.get_peft_model(transformers.LlamaForCausalLM.from_pretrained("base"), lora("plain"))
    model.add_adapter("reference", lora("plain"))
    assert export.describe(model)["kind"] == "peft"
    model.set_adapter("reference")
    with pytest.warns(UserWarning, match=r"active adapters \['reference'\]"):
        assert export.describe(model)["kind"] == "refused"


@pytest.mark.parametrize("parent", ["PreTrainedModel", "LlamaForCausalLM"])
def test_a_model_with_its_own_configuration_is_exported_as_a_state_dict(parent):
    config = type("OwnConfig", (transformers.LlamaConfig,), {"model_type": "own"}).from_pretrained("base")
    config.model_type = "own"
    kind = type("Own", (getattr(transformers, parent),), {"config_class": type(config)})
    trained, module = (torch.nn.ModuleDict({"model": kind(config)}) for _ in range(2))
    trained.model.extra, module.model.extra = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    torch.save({"state_dict": trained.state_dict(), export.KEY: export.describe(trained.model)}, "last.ckpt")
    code = export.export_checkpoint("last.ckpt", "out").partition("load it with ")[2]
    exec(f"import safetensors.torch; {code}", {"module": module})
    torch.testing.assert_close(module.state_dict(), trained.state_dict(), rtol=0, atol=0)


def test_overwrite_replaces_and_removes_further_chat_templates():
    model = transformers.LlamaForCausalLM.from_pretrained("base")
    for templates in ({"default": "a", "tools": "b"}, {"default": "c", "search": "d"}, "e"):
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"w0": 0}, "w0"))
        about = export.describe(
            model, transformers.PreTrainedTokenizerFast(tokenizer_object=words, chat_template=templates)
        )
        torch.save({"state_dict": model.state_dict(prefix="model."), export.KEY: about}, "last.ckpt")
        export.export_checkpoint("last.ckpt", "out", overwrite=True)
        assert transformers.AutoTokenizer.from_pretrained("out").chat_template == templates
