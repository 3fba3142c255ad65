"""``dopt export --merge``, the model card and ``dopt chat`` hand over the model that was trained."""

from __future__ import annotations

import io
import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint

from lightning_dopt import SiteStrategy
from lightning_dopt.cli.chat import chat
from lightning_dopt.cli.export import export
from lightning_dopt.files.terminal import printable
from tests.support.tiny_lm import CausalLM, finetune, logits, save_chats, save_model, transformers
from tests.support.trainer_tools import on_ranks, trainer
from tests.support.versions import QUANTIZES

pytestmark = pytest.mark.filterwarnings("ignore")
load = transformers.AutoModelForCausalLM.from_pretrained
LAST = "saves/last.ckpt"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    save_model(Path("base"))
    save_chats(Path("chats.jsonl"), range(20))


def train(name="base", **model):
    return finetune(name, "chats.jsonl", model=model, callbacks=[LastCheckpoint("saves")], ckpt_path="last")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@pytest.mark.parametrize("quantize", [None, pytest.param(4, marks=QUANTIZES)])
def test_a_merged_model_computes_what_was_trained(kind, quantize) -> None:
    if quantize:
        pytest.importorskip("bitsandbytes")
    save_model(Path(kind), kind)
    trained = train(kind, lora=2, lora_alpha=7, quantize=quantize).model
    export([LAST, "direct", "--merge"])
    export([LAST, "adapter"])
    export(["adapter", "later", "--merge"])
    shutil.rmtree(kind)
    for folder in ("direct", "later"):
        torch.testing.assert_close(logits(load(folder)), logits(trained), atol=1e-5, rtol=0)
        assert "quantization" not in Path(folder, "config.json").read_text()
        assert transformers.AutoTokenizer.from_pretrained(folder).chat_template
        assert "| --model.lora_alpha | `7` |" in Path(folder, "README.md").read_text()


@pytest.mark.slow
@QUANTIZES
def test_a_base_that_is_saved_in_4_bits_needs_lora_and_merges() -> None:
    pytest.importorskip("bitsandbytes")
    settings = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=True)
    load("base", quantization_config=settings, device_map="cpu").save_pretrained("small")
    transformers.AutoTokenizer.from_pretrained("base").save_pretrained("small")
    with pytest.raises(ValueError, match=r"is saved quantized.*--model\.lora 8"):
        CausalLM("small")
    trained = train("small", lora=2).model
    export([LAST, "out", "--merge"])
    torch.testing.assert_close(logits(load("out")), logits(trained), atol=1e-5, rtol=0)


@pytest.mark.slow
def test_a_base_that_has_moved_or_changed() -> None:
    Path("base/tokenizer.model").write_bytes(b"of SentencePiece")
    train(lora=2)
    Path("base").rename("moved")
    with pytest.raises(ValueError, match="name it with --base"):
        export([LAST, "out", "--merge"])
    export([LAST, "out", "--merge", "--base", "moved"])
    assert Path("out/tokenizer.model").read_bytes() == b"of SentencePiece"
    assert load("out").generation_config.eos_token_id == [0, 2]
    save_model(Path("base"), seed=1)
    with pytest.raises(ValueError, match="does not have the weights that the adapter was trained on"):
        export([LAST, "other", "--merge"])


@pytest.mark.slow
def test_the_options_of_lora_reach_the_adapter_and_bind_a_resumed_run() -> None:
    options = {"lora": 2, "lora_alpha": 3, "lora_dropout": 0.1, "lora_targets": ["q_proj", "mlp.up_proj"]}
    trained = [name for name, p in train(**options).named_parameters() if p.requires_grad]
    assert {name.split(".")[-4] for name in trained} == {"q_proj", "up_proj"}
    export([LAST, "out"])
    config = json.loads(Path("out/adapter_config.json").read_text())
    assert (config["lora_alpha"], config["lora_dropout"]) == (3, 0.1)
    with pytest.raises(ValueError, match=r"--model\.lora_alpha 3, not 5"):
        train(**options | {"lora_alpha": 5})
    with pytest.raises(ValueError, match=r"^--model\.lora_targets: .*'query'; choose from q_proj, k_proj"):
        CausalLM("base", lora=2, lora_targets=["q_proj", "query"])
    with pytest.raises(ValueError, match=r"add --model\.lora 8"):
        CausalLM("base", lora_alpha=4)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["slow_link", "ddp"])
def test_the_card_has_the_first_and_the_final_loss_and_measuring_changes_no_weight(strategy) -> None:
    save_model(Path("dropout"), "gpt2")

    def run(**options):
        torch.manual_seed(0)
        return finetune("dropout", "chats.jsonl", strategy, 2, **options)

    def saving(epochs):
        return run(num_sanity_val_steps=-1, callbacks=[LastCheckpoint("saves")], ckpt_path="last", max_epochs=epochs)

    def job(rank):
        first = saving(1)
        assert torch.equal(logits(first.model), logits(run(num_sanity_val_steps=0).model))
        resumed = saving(2)
        assert resumed.initial_metrics == first.initial_metrics
        return first.initial_metrics["val/loss"], float(resumed.trainer.callback_metrics["val/loss"])

    before, after = on_ranks(job)[0]
    export([LAST, "out"])
    card = Path("out/README.md").read_text()
    assert f"| 0 | `val/loss` | {before:.4g} |" in card
    assert f"| 6 | `val/loss` | {after:.4g} |" in card
    assert "`chats.jsonl`" in card
    assert f"| --trainer.strategy | `{strategy}` |" in card


@pytest.mark.slow
def test_a_run_of_sites_is_merged_and_has_its_losses_in_the_card() -> None:
    def job(rank):
        strategy = SiteStrategy(str(Path("run").absolute()), name="home")
        module = finetune("base", "chats.jsonl", strategy, model={"lora": 2}, num_sanity_val_steps=-1)
        final = float(module.trainer.callback_metrics["val/loss"])
        return logits(module.model), module.initial_metrics["val/loss"], final, module.trainer.global_step

    trained, before, after, steps = on_ranks(job, 1)[0]
    export(["run", "out", "--merge"])
    torch.testing.assert_close(logits(load("out")), trained, atol=1e-5, rtol=0)
    card = Path("out/README.md").read_text()
    assert f"| 0 | `val/loss` | {before:.4g} |" in card
    assert f"| {steps} | `val/loss on home` | {after:.4g} |" in card


@pytest.mark.slow
def test_the_code_of_the_card_runs_and_a_readme_of_the_user_stays() -> None:
    trained = train(lora=2).model
    Path("out").mkdir()
    Path("out/README.md").write_text("mine")
    export([LAST, "out"])
    export([LAST, "out", "--overwrite"])
    assert Path("out/README.md").read_text() == "mine"
    names = {}
    exec(re.search(r"```python\n(.*?)```", Path("out/model_card.md").read_text(), re.DOTALL)[1], names)
    assert torch.equal(logits(names["model"]), logits(trained))


@pytest.mark.slow
def test_checkpoint_adapter_and_merged_model_give_the_trained_answer(capsys) -> None:
    module = train(lora=2, lr=0.1)
    ids = module.tokenizer("<|start|>user\nSay 3.<|end|>\n<|start|>assistant\n", return_tensors="pt")["input_ids"]
    new = module.model.eval().generate(ids, max_new_tokens=6)[0, ids.shape[1] :]
    expected = printable(module.tokenizer.decode(new, skip_special_tokens=True))
    assert expected
    export([LAST, "adapter"])
    export([LAST, "merged", "--merge"])
    for source in (LAST, "adapter", "merged"):
        capsys.readouterr()
        chat([source, "--prompt", "Say 3.", "--max_new_tokens", "6"])
        assert capsys.readouterr().out == expected + "\n"


@pytest.mark.slow
def test_a_conversation_keeps_its_turns_until_the_context_is_full(monkeypatch, capsys) -> None:
    prompts, generate = [], transformers.LlamaForCausalLM.generate
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")

    def watched(self, **options):
        prompts.append(re.findall(r"(?:system|user)\n(\w+)", tokenizer.decode(options["input_ids"][0])))
        return generate(self, **options)

    monkeypatch.setattr(transformers.LlamaForCausalLM, "generate", watched)
    monkeypatch.setattr("sys.stdin", io.StringIO(f"one\n\ntwo\nthree {'.' * 50}\n/new\nfour\n"))
    chat(["base", "--system", "S", "--max_new_tokens", "2"])
    assert prompts == [["S", "one"], ["S", "one", "two"], ["S", "two", "three"], ["S", "four"]]
    assert "the oldest turn is dropped" in capsys.readouterr().err
    with pytest.raises(ValueError, match="the model takes 128"):
        chat(["base", "--prompt", "a" * 200])
    chat(["base", "--prompt", "{a: [b", "--raw", "--temperature", "1", "--max_new_tokens", "1"])
    assert prompts[-1] == []


@pytest.mark.slow
def test_a_classifier_of_texts_prints_its_labels(capsys) -> None:
    from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier

    Path("rows.csv").write_text("text,label\n" + "".join(f"row {k},{'ab'[k % 2]}\n" for k in range(20)))
    module = TextClassifier("base", lr=0.02, lora=2, lora_alpha=9, lora_targets=["v_proj"])
    trainer("auto", 1, max_epochs=2, callbacks=[LastCheckpoint("saves")]).fit(module, LabeledTexts("rows.csv"))
    expected = module.eval()({"input_ids": module.tokenizer("row 3", return_tensors="pt")["input_ids"]})
    capsys.readouterr()
    chat([LAST, "--prompt", "row 3"])
    scores = dict(pair.split() for pair in capsys.readouterr().out.split(","))
    assert [float(scores[label]) for label in "ab"] == pytest.approx(expected.softmax(-1)[0].tolist(), abs=1e-3)


@pytest.mark.slow
def test_a_classifier_of_images_prints_its_labels(capsys) -> None:
    from lightning_dopt.recipes.vision.finetune import Finetune
    from lightning_dopt.recipes.vision.pictures import PictureFolder
    from PIL import Image

    for k in range(8):
        Path("photos", "ab"[k % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (16, 16), (10 * k, 0, 255 * (k % 2))).save(f"photos/{'ab'[k % 2]}/{k}.png")
    module = Finetune("test_resnet", pretrained=False, image_size=32)
    trainer("auto", 1, max_epochs=1, callbacks=[LastCheckpoint("saves")]).fit(module, PictureFolder("photos"))
    capsys.readouterr()
    chat([LAST, "--prompt", "photos/a/0.png"])
    assert re.fullmatch(r"[ab] [\d.]+, [ab] [\d.]+\n", capsys.readouterr().out)


def test_what_is_no_model_is_refused() -> None:
    torch.save({"state_dict": {"weight": torch.ones(1)}}, "plain.ckpt")
    with pytest.raises(ValueError, match="is not a model of transformers"):
        chat(["plain.ckpt", "--prompt", "a"])
    with pytest.raises(FileNotFoundError, match="my_modle: no such file"):
        chat(["my_modle", "--prompt", "a"])
