"""Mistakes are refused before the slow imports, and advice comes as options."""

import inspect
import subprocess
import sys
from pkgutil import resolve_name

import pytest
import yaml
from lightning.pytorch import Trainer

from lightning_dopt import SlowLinkStrategy
from lightning_dopt.cli import advice
from lightning_dopt_command import main, recipes, typos
from tests.support.watched import FIT, Programs

WITHOUT_TORCH = """
import sys, lightning_dopt_command
try:
    lightning_dopt_command.main()
finally:
    assert "torch" not in sys.modules
"""


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("-c llm/finetun", "'llm/finetune'"),
        ("-c llm/finetune --data.path chat.jsonl", "chats.jsonl"),
        ("-c llm/finetune --model.lorra 8", "--model.lora"),
        ("-c llm/finetune --model.batch_size 8", "--data.batch_size"),
        ("-c llm/finetune --max_steps=8", "--trainer.max_steps"),
        ("-c finetune.yaml --model.lroa 8", "--model.lora"),
        ("-c finetune.yaml --lr 0.1", "--model.lr"),
        ("-c finetune.yaml --epochs 1", "--trainer.max_epochs"),
        ("--trainer.max_stpes 8", "--trainer.max_steps"),
    ],
)
def test_a_mistake_needs_no_torch(words, meant, tmp_path, monkeypatch):
    for name in ("MASTER_ADDR", "DOPT_LIGHTNING"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "chats.jsonl").touch()
    (tmp_path / "finetune.yaml").write_bytes(recipes.files()["llm/finetune"].read_bytes())
    command = [sys.executable, "-c", WITHOUT_TORCH, "fit", *words.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 2
    assert done.stderr.endswith(f"did you mean {meant}?\n")


@pytest.mark.parametrize(
    "words",
    [
        "--data.path owner/name --data.init_args.batch-size 2 --trainer.max_ep 1 --trainer.callbacks+=X",
        "--data.path ./*.jsonl --model.help --name a --track wandb --trainer.strategy.bits 1 --lr_scheduler.gamma 1",
        "--data.path [a.jsonl,b.jsonl] --model own.Model --model.anything 1",
        "--data.path missing.jsonl --print_config",
        "-c {} --data.anything 1",
    ],
)
def test_what_may_be_right_is_left_to_the_parser(words):
    typos.check(["-c", "llm/finetune", *words.split()])


@pytest.mark.parametrize("recipe", ["llm/finetune", "llm/classify", "llm/pretrain", "vision/finetune", "vision/mlp"])
def test_no_real_option_is_refused(recipe):
    for package in ("transformers", "timm", "sklearn"):
        pytest.importorskip(package)
    config = yaml.safe_load(recipes.files()[recipe].read_text())
    classes = {"trainer": Trainer} | {group: resolve_name(config[group]["class_path"]) for group in ("model", "data")}
    words = [f"--{group}.{name}=1" for group, kind in classes.items() for name in inspect.signature(kind).parameters]
    typos.check(["-c", recipe, *words])
    command = [sys.executable, "-c", WITHOUT_TORCH, "fit", "-c", recipe, "--help"]
    shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert len(shown.splitlines()) <= 57
    assert all(word.replace("=1", " ") in shown for word in words if not word.startswith("--trainer"))


@pytest.mark.slow
def test_a_copied_recipe_reads_the_copied_data(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    main(["recipes", "copy", "llm/finetune"])
    assert yaml.safe_load((tmp_path / "finetune.yaml").read_text())["data"]["init_args"]["path"] == "chats.jsonl"
    main(["fit", "-c", "finetune.yaml", "--help"])
    assert "--data.path chats.jsonl " in capsys.readouterr().out
    with pytest.raises(SystemExit):  # torch is loaded here, so this is the real parser
        main(["fit", "-c", "finetune.yaml", "--model.lroa", "8"])
    assert "did you mean --model.lora?" in capsys.readouterr().err


@pytest.mark.slow
def test_advice_can_be_pasted_into_the_command(tmp_path):
    options = advice.options_of(SlowLinkStrategy)
    pasted = advice.as_options("sync_every=8, bits=4, evaluate='anchor', last_round=True, max_steps=2", options)
    assert pasted.startswith("--trainer.strategy.sync_every 8 --trainer.strategy.bits 4 ")
    assert "Finished at step 2" in Programs(tmp_path).dopt(f"{FIT} {pasted}")
    for code in ("Other(n=1, bits=4)", "saved/bits=4.ckpt", "give bits=4, unknown=2"):
        assert advice.as_options(code, options) == code
