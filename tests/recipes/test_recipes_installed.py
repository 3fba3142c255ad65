"""The recipes as a part of the package: their two import names, `dopt recipes`, and running one by its name."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from lightning_dopt_command import main, recipes
from lightning_dopt_command.errors import BadInputError

ROOT = Path(__file__).resolve().parents[2]


def python(code: str, folder: Path) -> str:
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def refusal(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit, match="2"):
        main(words)
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.fixture
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return tmp_path


def test_the_wheel_gets_every_package(monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    distribution = pytest.importorskip("setuptools", minversion="77").Distribution()
    distribution.parse_config_files()
    distribution.set_defaults()
    sources = [
        file for top in ("lightning_dopt", "lightning_dopt_command", "recipes") for file in (ROOT / top).rglob("*.py")
    ]
    folders = {".".join(file.parent.relative_to(ROOT).parts) for file in sources}
    assert set(distribution.packages) >= {re.sub("^recipes", "lightning_dopt.recipes", f) for f in folders}


def test_both_names_give_one_module() -> None:
    import lightning_dopt.recipes.llm.model as full

    import recipes.llm.model as short
    from recipes.llm import ByteGPT

    assert short is full
    assert ByteGPT is full.ByteGPT
    assert ByteGPT.__module__ == full.__spec__.name == "lightning_dopt.recipes.llm.model"


def test_the_class_path_of_a_checkpoint_is_imported_with_the_full_name(monkeypatch: pytest.MonkeyPatch) -> None:
    import lightning_dopt.recipes.llm as full

    monkeypatch.delitem(sys.modules, "recipes.llm")
    importlib.reload(full)
    assert sys.modules["recipes.llm"] is full


@pytest.mark.parametrize("package", [True, False])
def test_recipes_of_the_working_directory_go_first(tmp_path: Path, package: bool) -> None:
    (tmp_path / "recipes" / "llm").mkdir(parents=True)
    (tmp_path / "recipes" / "llm" / "mine.yaml").touch()  # a folder without code hides nothing
    (tmp_path / "recipes" / "vision.py").touch()
    if package:
        (tmp_path / "recipes" / "__init__.py").touch()
    code = "from importlib.util import find_spec; from lightning_dopt_command import recipe_imports as r; r.install()\n"
    code += "print(find_spec('recipes.vision').origin, find_spec('recipes.llm').origin, find_spec('recipes.no'))"
    installed = python("from lightning_dopt_command.recipe_imports import FOLDER; print(FOLDER)", tmp_path).strip()
    assert python(code, tmp_path).split() == [
        str(tmp_path / "recipes/vision.py"),
        str(Path(installed, "llm/__init__.py")),
        "None",
    ]


def test_the_list_names_every_file_and_needs_no_torch(tmp_path: Path) -> None:
    text = python(
        "import sys, lightning_dopt_command as c; c.main(['recipes', '--all']); assert 'torch' not in sys.modules",
        tmp_path,
    )
    for file in (ROOT / "recipes").rglob("*.yaml"):
        summary = file.read_text().splitlines()[0].removeprefix("# ")
        assert re.search(rf"^{file.parent.name}/{file.stem} +{re.escape(summary)}$", text, re.MULTILINE)


@pytest.mark.slow
def test_the_list_names_every_program() -> None:
    programs = {
        file.relative_to(ROOT / "recipes").with_suffix("").as_posix().removeprefix("papers/").removesuffix("/__main__")
        for file in (ROOT / "recipes").rglob("*.py")
        if '__name__ == "__main__"' in file.read_text()
    }
    others = {name for name in programs if name.startswith("projects") or name == "llm/modem"}  # make and sh start them
    assert set(recipes.comparisons()) == programs - others
    assert all(f"\n{name}  " in recipes.answer(["--all"]) for name in programs - others)


def test_a_comparison_gets_its_options(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main(["recipes", "run", "mmd_flow", "--help"])
    assert "--steps" in capsys.readouterr().out


def test_a_comparison_names_its_missing_extra(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def without_diffusers(*_: object, **__: object) -> None:
        raise ModuleNotFoundError("No module named 'diffusers'")

    monkeypatch.setattr("runpy.run_module", without_diffusers)
    assert refusal(capsys, "recipes", "run", "diffusion").endswith("pip install diffusers")


def test_a_copy_overwrites_nothing_unless_forced(empty: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main(["recipes", "copy", "llm/diloco"])
    main(["recipes", "copy", "llm/diloco"])  # the same content
    edited = Path("diloco.yaml").read_text() + "seed_everything: 7\n"
    Path("diloco.yaml").write_text(edited)
    assert "would overwrite diloco.yaml" in refusal(capsys, "recipes", "copy", "llm/diloco")
    main(["recipes", "copy", "vision/diloco"])  # under another name
    assert Path("diloco.yaml").read_text() == edited
    main(["recipes", "copy", "vision/diloco", "--force"])
    assert Path("diloco.yaml").read_text() == (ROOT / "recipes/vision/diloco.yaml").read_text()


@pytest.mark.parametrize("options", [[], ["--force"]])
def test_a_copy_never_overwrites_data(empty: Path, options: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    Path("chats.jsonl").write_text("mine")
    main(["recipes", "copy", "llm/finetune", *options])
    assert "kept your chats.jsonl" in capsys.readouterr().out
    assert Path("chats.jsonl").read_text() == "mine"
    assert "path: chats.jsonl" in Path("finetune.yaml").read_text()


def test_a_copy_brings_the_sample_data(empty: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (empty / "all" / "a" / "b").mkdir(parents=True)
    for name in ("a/b.yaml", "a/b/chats.jsonl", "a/other.jsonl"):
        (empty / "all" / name).write_text(name)
    monkeypatch.setattr(recipes, "FOLDER", empty / "all")
    main(["recipes", "copy", "a/b"])
    assert {f.name: f.read_text() for f in empty.glob("*.*")} == {
        "b.yaml": "a/b.yaml",
        "chats.jsonl": "a/b/chats.jsonl",
    }


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("recipes copy llm/dilco", "unknown recipe 'llm/dilco': did you mean 'llm/diloco'?"),
        ("recipes copy", "takes a group, `--all`, `copy NAME [--force]`"),
        ("recipes run", "unknown comparison '': `dopt recipes` lists the recipes"),
        ("recipes run mmd_flw", "did you mean 'mmd_flow'?"),
        ("recipes run llm/diloco", "run it with `dopt fit -c llm/diloco`"),
        ("fit -c diloco", "did you mean 'llm/diloco' or 'vision/diloco'?"),
        ("validate --config=llm/gosip", "did you mean 'llm/gossip'?"),
    ],
)
def test_a_wrong_name_is_one_line(empty: Path, capsys: pytest.CaptureFixture[str], words: str, said: str) -> None:
    assert said in refusal(capsys, *words.split())


def test_a_file_goes_before_a_recipe_of_its_name(empty: Path) -> None:
    packaged = str(ROOT / "recipes/llm/ddp.yaml")
    assert recipes.with_files(["-c", "llm/ddp", "-c=recipes/llm/ddp.yaml"]) == ["-c", packaged, f"-c={packaged}"]
    with pytest.raises(BadInputError, match="did you mean 'llm/ddp'"):
        recipes.with_files(["-c", "llm/ddp.yaml"])
    Path("llm").mkdir()
    Path("llm/ddp").touch()
    words = ["-c", "llm/ddp", "-c", "{seed_everything: 1}", "--name", "llm/gossip"]
    assert recipes.with_files(words) == words


def test_a_missing_extra_is_one_line(empty: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path("needs_peft.py").write_text("raise ModuleNotFoundError(\"No module named 'peft'\", name='peft')")
    said = refusal(capsys, "fit", "--model=needs_peft.Model")
    assert (
        said == "dopt fit: this recipe needs peft: pip install transformers peft datasets safetensors timm torchvision"
    )


@pytest.mark.slow
def test_what_a_strategy_refuses_is_one_line(empty: Path, capsys: pytest.CaptureFixture[str]) -> None:
    options = [
        "--model=lightning.pytorch.demos.boring_classes.DemoModel",
        "--trainer.devices=1",
        "--trainer.logger=false",
    ]
    options += ["--data=lightning.pytorch.demos.boring_classes.BoringDataModule", "--trainer.max_steps=1"]
    with pytest.raises(SystemExit, match="2"):
        main(["fit", *options, "--trainer.strategy=zeroth_order"])
    assert (
        capsys.readouterr().err.splitlines()[-1].startswith("dopt fit: ZerothOrderStrategy: configure_optimizers must")
    )


@pytest.mark.slow
@pytest.mark.parametrize(("method", "said"), [("one_bit_adam", "use torch.optim.AdamW"), ("cellm", "selects none")])
def test_what_a_plan_refuses_is_one_line(
    empty: Path, capsys: pytest.CaptureFixture[str], method: str, said: str
) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["fit", "-c", "vision/mlp", "--trainer.devices=1", f"--trainer.strategy={method}"])
    assert said in capsys.readouterr().err.splitlines()[-1]


def test_recipes_import_each_other_by_relative_names() -> None:
    """So they work under both names, and in a copy of the folder."""
    absolute = re.compile(r"^\s*(from|import) (lightning_dopt\.)?recipes\b", re.MULTILINE)
    assert not [
        file for file in (ROOT / "recipes").rglob("*.py") if file.stem != "demo" and absolute.search(file.read_text())
    ]


@pytest.mark.slow
def test_the_store_says_which_checkpoint_cannot_be_read(
    empty: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(empty))
    Path("cut.ckpt").touch()
    options = [
        "--model=lightning.pytorch.demos.boring_classes.BoringModel",
        "--trainer.devices=1",
        "--trainer.logger=false",
    ]
    with pytest.raises(SystemExit, match="2"):
        main(["fit", *options, "--trainer.strategy=diloco", "--trainer.max_steps=1", "--ckpt_path=~/cut.ckpt"])
    assert capsys.readouterr().err.splitlines()[-1].startswith(f"dopt fit: cannot read the checkpoint {empty}/cut.ckpt")
