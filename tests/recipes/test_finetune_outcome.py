"""Both recipes for fine-tuning: the run is as long as asked, its end is validated, and the export is the trained model."""

from __future__ import annotations

import csv
import json
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from safetensors.torch import load_file, save_file

import lightning_dopt as dopt
from lightning_dopt.cli import main
from lightning_dopt.export import export_checkpoint
from tests.support.tiny_lm import CHATML, CausalLM, TextData, finetune, logits, save_chats, save_model, transformers
from tests.support.trainer_tools import on_ranks, trainer
from tests.support.versions import SHARDS, needs

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    save_model(Path("base"))
    save_chats(Path("chats.jsonl"), range(9))  # two steps in an epoch


def edit(file: str, **changes) -> None:
    Path(file).write_text(json.dumps(json.loads(Path(file).read_text()) | changes))


def export(name: str = "base", path: str = "chats.jsonl", **options):
    module = finetune(name, path, callbacks=[LastCheckpoint("saves")], limit_val_batches=0, **options)
    export_checkpoint("saves/last.ckpt", "out")
    return module


# ---------------------------------------------------------------------- length


@pytest.mark.slow
def test_the_command_trains_the_steps_that_it_is_given_and_validates_the_last() -> None:
    options = "--model.name base --model.samples 0 --data.path chats.jsonl --trainer.devices 1 --trainer.max_steps 7"
    main(["fit", "-c", "llm/finetune", *options.split()])
    with open("runs/llm_finetune/version_0/metrics.csv") as file:
        assert [int(row["step"]) + 1 for row in csv.DictReader(file) if row["val/loss"]] == [1, 2, 4, 6, 7]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("default", "given", "validated"),
    [
        ({"default_epochs": 2}, {}, [2, 4]),
        ({"default_steps": 3}, {}, [2, 3]),
        ({"default_steps": 1}, {"max_epochs": 3, "check_val_every_n_epoch": 2}, [4, 6]),
        ({"default_epochs": 9}, {"max_epochs": 1, "max_steps": 5}, [2]),
        ({}, {"max_epochs": 2, "val_check_interval": 3, "check_val_every_n_epoch": None}, [3, 4]),
        ({}, {"max_steps": 2, "accumulate_grad_batches": 2, "check_val_every_n_epoch": 5}, [2]),
    ],
)
def test_a_given_length_wins_and_its_end_is_validated(default: dict, given: dict, validated: list[int]) -> None:
    steps = []

    class Watch(Callback):
        def on_validation_end(self, trainer, module) -> None:
            steps.append(trainer.global_step)

    made = trainer("auto", 1, **{"max_epochs": None, "callbacks": [Watch()], **given})
    made.fit(CausalLM("base", samples=0, **default), TextData("chats.jsonl"))
    assert (steps, made.global_step) == (validated, validated[-1])
    assert (made.should_stop, made.check_val_every_n_epoch) == (False, given.get("check_val_every_n_epoch", 1))


@pytest.mark.slow
def test_a_run_without_validation_does_not_count_as_stopped() -> None:
    assert not finetune("base", "chats.jsonl", data={"val_fraction": 0.0}, max_steps=1).trainer.should_stop


# ---------------------------------------------------------------------- the pretrained model


@pytest.mark.slow
def test_weights_that_would_be_lost_or_random_are_refused() -> None:
    weights = load_file("base/model.safetensors")
    save_file(
        weights | {"v_head.weight": torch.ones(1), "h.0.attn.masked_bias": torch.ones(1)}, "base/model.safetensors"
    )
    with pytest.raises(
        ValueError, match=r"""would lose weights of its files: v_head.weight; .* '\["v_head.weight"\]'$"""
    ):
        CausalLM("base")
    assert CausalLM("base", ignore_weights=["v_head.*"], attention="eager").model.config._attn_implementation == "eager"
    with pytest.raises(ValueError, match=r"with --model.attention=fast"):
        CausalLM("base", attention="fast")
    del weights["model.norm.weight"]
    save_file(weights, "base/model.safetensors")
    with pytest.raises(ValueError, match=r"would start from random numbers: model.norm.weight"):
        CausalLM("base")
    transformers.BartConfig().save_pretrained("base")
    with pytest.raises(ValueError, match="it would lose its encoder"):
        CausalLM("base")


@pytest.mark.slow
def test_a_model_whose_class_skips_its_vision_tower_is_refused() -> None:
    if not hasattr(transformers, "Qwen3_5Config"):
        pytest.skip("this transformers has no such model")
    text = {"vocab_size": 259, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "head_dim": 8}
    vision = {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1, "out_hidden_size": 8}
    config = transformers.Qwen3_5Config(text_config=text | {"layer_types": ["full_attention"]}, vision_config=vision)
    transformers.Qwen3_5ForConditionalGeneration(config).save_pretrained("base")
    with pytest.raises(ValueError, match=r"would lose .*--model.ignore_weights"):
        CausalLM("base")
    assert type(CausalLM("base", ignore_weights=["*vis*"]).model).__name__ == "Qwen3_5ForCausalLM"


# ---------------------------------------------------------------------- the export


@pytest.mark.slow
@pytest.mark.parametrize("lora", [0, 8])
def test_the_export_stops_after_its_answer(lora: int) -> None:
    import peft

    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=259, eos_token_id=0, initializer_range=0.3, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    edit("base/generation_config.json", temperature=0.5)  # which save_pretrained refuses without do_sample
    Path("yes.jsonl").write_text("".join(json.dumps({"prompt": f"q{k}", "answer": "y"}) + "\n" for k in range(9)))
    export(path="yes.jsonl", model={"lora": lora, "lr": 0.03}, max_epochs=12)
    model = transformers.AutoModelForCausalLM.from_pretrained("base" if lora else "out")
    model = peft.PeftModel.from_pretrained(model, "out") if lora else model
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    chat = [{"role": "user", "content": "q3"}]
    given = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt", return_dict=True)
    new = model.generate(input_ids=given["input_ids"], max_new_tokens=9)[0, given["input_ids"].shape[1] :]
    assert tokenizer.decode(new) == "y<|end|>" + "<|eos|>" * bool(lora)


@pytest.mark.slow
def test_a_head_that_the_configuration_calls_tied_is_exported_as_trained() -> None:
    weights = load_file("base/model.safetensors")
    save_file(weights | {"lm_head.weight": torch.randn(259, 16)}, "base/model.safetensors")
    trained = export().model
    assert torch.equal(logits(transformers.AutoModelForCausalLM.from_pretrained("out")), logits(trained))


@pytest.mark.slow
@needs("transformers", "4.50", "Gemma 3")
def test_a_model_for_pictures_keeps_its_processor_and_the_template_of_that() -> None:
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    text = {**sizes, "vocab_size": 260, "num_attention_heads": 4, "head_dim": 4}
    vision = {**sizes, "num_attention_heads": 2, "image_size": 8, "patch_size": 4}
    config = transformers.Gemma3Config(
        text_config=text, vision_config=vision, mm_tokens_per_image=4, image_token_index=259
    )
    save_model(Path("both"), "gpt2")
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained("both")
    transformers.Gemma3ImageProcessor(image_mean=[0.1] * 3).save_pretrained("both")
    Path("both/chat_template.json").write_text(json.dumps({"chat_template": CHATML}))
    export("both", max_steps=1)
    assert list(transformers.AutoImageProcessor.from_pretrained("out").image_mean) == [0.1] * 3
    assert transformers.AutoTokenizer.from_pretrained("out").chat_template == CHATML


@pytest.mark.slow
def test_a_run_of_an_earlier_release_continues_on_rows_as_they_are_read_now() -> None:
    export(max_steps=1)
    saved = torch.load("saves/last.ckpt")
    saved["TextData"] = {"options": saved["TextData"]["options"], "fingerprints": {0: "of stripped rows"}}
    del saved["lightning_dopt.recipe"]
    torch.save(saved, "earlier.ckpt")
    with pytest.warns(UserWarning, match="different examples.*the epoch begins again.*now held out"):
        assert finetune("base", "chats.jsonl", ckpt_path="earlier.ckpt", max_epochs=2).global_step > 1


# ---------------------------------------------------------------------- sites


@pytest.mark.slow
def test_sites_agree_on_the_template_and_export_it_although_the_first_has_texts() -> None:
    def site(name: str, path: str, steps: int, **model) -> None:
        strategy = dopt.SiteStrategy(str(Path("run").absolute()), name=name)
        finetune("plain", path, strategy, model=model, data={"context": 64}, max_steps=steps, max_epochs=-1)

    save_model(Path("plain"), "gpt2")
    Path("notes.txt").write_text(" ".join(map(str, range(200))))
    Path("other.jinja").write_text(CHATML)
    site("east", "notes.txt", 1)
    with pytest.raises(ValueError, match=r"all machines must agree on 'the template"):
        site("north", "chats.jsonl", 2, chat_template="other.jinja")
    site("west", "chats.jsonl", 2)
    export_checkpoint("run", "out")
    assert "Assistant:" in transformers.AutoTokenizer.from_pretrained("out").chat_template


# ---------------------------------------------------------------------- dopt data


@pytest.mark.slow
def test_dopt_data_shows_the_examples_without_the_weights(capsys: pytest.CaptureFixture[str]) -> None:
    Path("base/model.safetensors").unlink()
    Path("rows").mkdir()
    Path("rows/train.csv").write_text("question,answer,source\nOne?,  1,me\nTwo?,,me\nThree?,3,me\n")
    Path("rows/dev.csv").write_text("question,answer\nSeven?,7\n")
    Path("rows/test.csv").write_text("question,answer\nFour?,4\n")
    main(["data", "-c", "llm/finetune", "--model.name", "base", "--data.path", "rows", "--examples", "1"])
    assert capsys.readouterr().out.splitlines() == [
        "training: rows/train.csv; validation: rows/dev.csv; left out: rows/test.csv",
        "inputs: 'question', 'answer'; unused columns: 'source'",
        r"the first example: '<|start|>user\nOne?<|end|>\n<|start|>assistant\n  1<|end|>'",
        "rows: 2 examples with 6 tokens to train on, 1 for validation",
        "tokens in an example for training: 26 to 26, median 26; with a loss: 2 to 4, median 2",
        "tokens in an example for validation: 26 to 26, median 26; with a loss: 2 to 2, median 2",
        "the trained model stops at: <|eos|>, <|end|>",
        "1 chat(s) without an answer are left out; the first is at rows/train.csv, line 3",
        "",
        "example 1 of 2; ⟦...⟧ is trained on",
        "<|start|>user",
        "One?<|end|>",
        "<|start|>assistant",
        "⟦  1<|end|>⟧",
    ]
    assert not Path("runs").exists()
    with pytest.raises(SystemExit, match="2"):
        main(["data", "-c", "llm/ddp"])
    assert "such as -c llm/finetune or vision/finetune" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [pytest.param("sharded", marks=SHARDS), "pipeline", "zeroth_order"])
def test_the_validation_before_training_is_that_of_the_pretrained_model(strategy: str) -> None:
    def job(rank):
        module = finetune("base", "chats.jsonl", strategy, 2, max_steps=1, num_sanity_val_steps=-1)
        return module.initial_metrics["val/loss"]

    found = on_ranks(job)
    (expected,) = trainer("auto", 1).validate(CausalLM("base"), TextData("chats.jsonl"), verbose=False)
    assert found == pytest.approx([expected["val/loss"]] * 2, rel=1e-5)
