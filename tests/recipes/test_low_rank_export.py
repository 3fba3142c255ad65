"""Every low-rank method exports a model with the outputs of the trained one, which the recipes and ``dopt chat`` take."""

from __future__ import annotations

import re
from pathlib import Path
from unittest import mock

import pytest
import timm
import torch
from lightning_dopt.recipes.llm import ByteGPT
from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier
from lightning_dopt.recipes.llm.finetune import CausalLM, TextData
from lightning_dopt.recipes.vision.finetune import Finetune
from lightning_dopt.recipes.vision.pictures import PictureFolder
from packaging.version import Version
from PIL import Image
from torch.testing import assert_close

import lightning_dopt as dopt
from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.cli.chat import chat
from lightning_dopt.export import KEY, export_checkpoint
from lightning_dopt.files.terminal import printable
from lightning_dopt.lowrank.registry import METHODS
from tests.support.classified_text import WORDS, save_bert, save_rows
from tests.support.image_folders import save, tiny
from tests.support.tiny_lm import finetune, logits, save_chats, save_model, transformers
from tests.support.trainer_tools import on_ranks, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
UNMERGED = ("crnet", "cola")


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    save_model(Path("llama"))
    save_chats(Path("chats.jsonl"), range(12))


def exported(module, folder="out"):
    """Export, and load the model with the code in its card."""
    module.trainer.save_checkpoint("last.ckpt")
    export_checkpoint("last.ckpt", folder)
    names = {}
    exec(re.search(r"```python(.*?)```", Path(folder, "README.md").read_text(), re.DOTALL)[1], names)
    return names["model"].eval()


@pytest.mark.parametrize("method", METHODS)
def test_language_models(method: str, capsys) -> None:
    module = finetune("llama", "chats.jsonl", callbacks=[LowRank(2, method, init="random")])
    expected = logits(module.model)
    assert_close(logits(exported(module)), expected)
    assert_close(logits(lowrank.load("out")), expected)
    assert_close(logits(CausalLM("out").model), expected)
    assert_close(logits(CausalLM.load_from_checkpoint("last.ckpt", name="llama").model), expected)
    if method not in UNMERGED:
        assert_close(logits(transformers.AutoModelForCausalLM.from_pretrained("out")), expected)
        return
    assert not Path("out/model.safetensors").exists()
    if Version(transformers.__version__) >= Version("4.53"):  # earlier versions only warn of the random blocks
        with pytest.raises(ValueError, match=r"lowrank\.load"):
            transformers.AutoModelForCausalLM.from_pretrained("out")
    with pytest.raises(ValueError, match="already has low-rank layers"):
        CausalLM("out", lora=2)

    prompt = torch.tensor([module.tokenizer("Say 3")["input_ids"]])
    answer = module.model.generate(prompt, max_new_tokens=4, do_sample=False, use_cache=False)[0, 5:]
    capsys.readouterr()
    chat(["out", "--raw", "--prompt", "Say 3", "--max_new_tokens", "4"])
    assert capsys.readouterr().out == printable(module.tokenizer.decode(answer, skip_special_tokens=True)) + "\n"

    further = finetune("out", "chats.jsonl")
    assert_close(logits(exported(further, "again")), logits(further.model))


@pytest.mark.parametrize("method", METHODS)
def test_models_of_timm(method: str, capsys) -> None:
    for color in ("red", "blue"):
        for k in range(4):
            save(Path(f"photos/{color}/{k}.png"), Image.new("RGB", (32 + k, 32), color))
    module = tiny("vit_tiny_patch16_224", model_args={"depth": 2, "embed_dim": 12}, lr=0.01)
    trainer("auto", 1, max_steps=2, callbacks=[LowRank(2, method, init="random")]).fit(module, PictureFolder())
    images = torch.randn(2, 3, 32, 32)
    expected = module.eval()(images)
    assert_close(exported(module)(images), expected)
    assert_close(lowrank.load("out")(images), expected)
    assert_close(Finetune.load_from_checkpoint("last.ckpt").eval()(images), expected)
    assert_close(LowRank.load(Finetune, "last.ckpt").eval()(images), expected)
    if method not in UNMERGED:
        assert_close(timm.create_model("local-dir:out", pretrained=True).eval()(images), expected)
        return
    chat(["out", "--prompt", "photos/red/0.png"])
    assert re.search(r"red 0\.\d+", capsys.readouterr().out)
    further = Finetune("out")
    trainer("auto", 1).validate(further, PictureFolder(), verbose=False)
    assert_close(exported(further, "again")(images), expected)


@pytest.mark.parametrize("method", ["crnet", "sltrain"])
def test_classifiers_of_text(method: str, capsys) -> None:
    save_rows("rows.jsonl", WORDS)
    module = TextClassifier(save_bert())
    trainer("auto", 1, max_steps=2, callbacks=[LowRank(2, method, init="random")]).fit(
        module, LabeledTexts("rows.jsonl")
    )
    ids = torch.arange(4, 9)[None]
    expected = module.model.eval()(ids).logits
    assert_close(exported(module)(ids).logits, expected)
    for name, checkpoint in (("out", None), ("bert", "last.ckpt")):
        other = TextClassifier(name)
        trainer("auto", 1).validate(other, LabeledTexts("rows.jsonl"), checkpoint, verbose=False)
        assert_close(other.model.eval()(ids).logits, expected)
    chat(["out", "--prompt", "3"])
    assert f"{module.label_names[0]} 0." in capsys.readouterr().out


@pytest.mark.parametrize("recipe", ["llm", "classify", "vision"])
def test_the_recipes_shrink_a_model_on_their_data(recipe: str) -> None:
    if recipe == "llm":
        module, data = CausalLM("llama", samples=0), TextData("chats.jsonl", batch_size=1)
    elif recipe == "classify":
        save_rows("rows.jsonl", WORDS)
        module, data = TextClassifier(save_bert()), LabeledTexts("rows.jsonl", batch_size=2)
    else:
        for color in ("red", "blue"):
            for k in range(4):
                save(Path(f"photos/{color}/{k}.png"), Image.new("RGB", (32 + k, 32), color))
        module, data = tiny("resnet10t"), PictureFolder(batch_size=2)
    with (
        mock.patch("lightning_dopt.callbacks.low_rank.rank_zero_info") as info,
        mock.patch("lightning_dopt.callbacks.low_rank_start.rank_zero_warn") as warn,
    ):
        callback = LowRank(2, "factored", init="svd", merge=True, calibration_batches=1)
        trainer("auto", 1, max_steps=1, callbacks=[callback]).fit(module, data)
    assert "on others the loss goes from" in info.call_args.args[0]
    warn.assert_not_called()
    assert_close(exported(module).state_dict(), module.model.state_dict())
    assert any("other kinds of data" in card.read_text() for card in Path().glob("*/README.md"))


def gpt() -> ByteGPT:
    return ByteGPT(n_layer=3, n_head=1, n_embd=16, context=8)


def test_a_custom_module_and_a_checkpoint_of_an_earlier_release() -> None:
    module = gpt()
    tokens = torch.randint(256, (2, 8))
    trainer("auto", 1, max_steps=1, callbacks=[LowRank(budget=0.8, profile="middle", init="random")]).fit(
        module, iter([tokens])
    )
    module.trainer.save_checkpoint("new.ckpt")
    checkpoint = torch.load("new.ckpt")
    checkpoint["callbacks"]["LowRank"]["format"] = 2
    del checkpoint["callbacks"]["LowRank"]["conversions"]
    checkpoint["callbacks"]["LowRank"]["options"]["blocks"] = "blocks"  # those releases have stored the stack's name
    assert KEY not in checkpoint
    torch.save(checkpoint, "old.ckpt")
    for name in ("new", "old"):
        assert f"lowrank.load('{name}', module)" in export_checkpoint(f"{name}.ckpt", name)
        assert_close(lowrank.load(name, gpt())(tokens), module(tokens))
        assert_close(ByteGPT.load_from_checkpoint(f"{name}.ckpt")(tokens), module(tokens))
    with pytest.raises(ValueError, match="does not fit the model"):
        lowrank.load("new", ByteGPT(n_layer=3, n_head=1, n_embd=32, context=8))


def test_a_run_in_a_bucket_exports() -> None:
    def job(rank: int) -> None:
        for name, callbacks, run in (("llama", [LowRank(2, init="random")], "first"), ("first_out", [], "second")):
            module = finetune(name, "chats.jsonl", dopt.SiteStrategy(run), callbacks=callbacks)
            export_checkpoint(run, f"{run}_out")
            assert_close(logits(lowrank.load(f"{run}_out")), logits(module.model))
        module = gpt()
        tokens = torch.randint(256, (2, 8))
        made = trainer(dopt.SiteStrategy("third"), 1, max_steps=2, callbacks=[LowRank(2, init="random")])
        made.fit(module, torch.utils.data.DataLoader(tokens))
        export_checkpoint("third", "out")
        assert_close(lowrank.load("out", gpt())(tokens), module(tokens))

    on_ranks(job, 1)


def test_grass_does_not_resume_without_the_callback() -> None:
    finetune("llama", "chats.jsonl", callbacks=[LowRank(2, "grass")]).trainer.save_checkpoint("last.ckpt")
    with pytest.raises(ValueError, match="add the callback LowRank"):
        finetune("llama", "chats.jsonl", ckpt_path="last.ckpt", max_epochs=2)
