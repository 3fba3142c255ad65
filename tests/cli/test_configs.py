"""Configurations as people write and save them."""

import json
import re

import pytest
import torch
import yaml
from jsonargparse import _typehints
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_dopt import cli
from lightning_dopt.files import FileError, read_yaml
from tests.support.saved import SAVED, write

CONFIG = """\
trainer:
  accelerator: cpu
  devices: 2
  max_steps: 20
  strategy: {name: diloco, sync_every: 10, codec: int8}
model: {class_path: lightning.pytorch.demos.boring_classes.BoringModel}
"""


class Typed(BoringModel):
    def __init__(
        self,
        scale: float = 1.0,
        milestones: tuple[int, ...] = (),
        reduction: str | None = "mean",
        name: str | None = "a",
        rank: int | None = 1,
        count: int = 1,
    ):
        super().__init__()


class Texts(BoringModel):
    def __init__(
        self,
        norm: str = "batch",
        split_by: str | None = None,
        path: str | list[str] = "",
        classes: list[str | int | float | bool] | None = None,
        extra: dict[str, list[int]] | None = None,
    ):
        super().__init__()


TEXTS = f"model: {{class_path: {__name__}.Texts}}"


@pytest.fixture
def fit(tmp_path, monkeypatch, capsys):
    """Print a configuration; returns it, or the refusal."""
    monkeypatch.chdir(tmp_path)

    def run(content, *words):
        write(tmp_path / "a.yaml", content)
        with pytest.raises(SystemExit) as status:
            cli.main(["fit", "-c", "a.yaml", *words, "--print_config"])
        said = capsys.readouterr()
        return said.err if status.value.code else yaml.safe_load(said.out)

    return run


@pytest.mark.slow
def test_files_and_those_that_they_name_are_read_however_they_are_saved(fit, tmp_path):
    write(tmp_path / "model.yaml", SAVED["utf-16"](CONFIG.rpartition("model: ")[2]))
    pasted = CONFIG.replace("\n  ", "\n\u00a0\u00a0").rpartition("{")[0] + "model.yaml\n---\n"
    pasted = "```yaml\n" + pasted.replace("devices: ", "devices:\u00a0") + "```\n"
    assert fit(SAVED["utf-16"](pasted)) == fit(CONFIG)


@pytest.mark.slow
def test_values_mean_what_their_type_asks_for(fit):
    text = CONFIG.replace("20", "1e4").replace("10,", "1e2,").replace("int8", "None").rpartition("model")[0]
    text += "  default_root_dir: none\n  limit_val_batches: 1e0\nckpt_path: None\n"
    text += f"model:\n  class_path: {__name__}.Typed\n"
    text += "  init_args: {scale: 1e4, milestones: [1e3, 2.5e3], reduction: none, name: None}\n"
    found = fit(text, "--model.rank=none", "--model.count", "1e3", "--trainer.min_steps=2e1")
    options = ("max_steps", "min_steps", "default_root_dir", "limit_val_batches")
    assert repr([found["trainer"][option] for option in options]) == "[10000, 20, None, 1.0]"
    assert repr(list(found["model"]["init_args"].values())) == "[10000.0, [1000, 2500], 'none', None, None, 1000]"
    strategy = found["trainer"]["strategy"]["init_args"]
    assert (strategy["sync_every"], found["ckpt_path"]) == (100, None)
    assert strategy["codec"]["class_path"].endswith(".Identity")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["none", "Q: one\nA: 1\nQ: two\nA:", "Reviews: March.csv", "#1 shop.csv", "[old]", "{a}", "2024-01-01", "~"]
)
def test_a_text_stays_as_it_was_typed(fit, tmp_path, text):
    (tmp_path / "[old]").mkdir()
    options = ("norm", "split_by", "path")
    found = fit(TEXTS, *(f"--model.{option}={text}" for option in options))
    assert [found["model"]["init_args"][option] for option in options] == [text] * 3
    (tmp_path / "[old]").rmdir()
    assert fit(yaml.safe_dump(found)) == found


@pytest.mark.slow
def test_lists_and_null_can_be_typed_beside_texts(fit):
    found = fit(
        TEXTS, "--model.path", "[a.csv, b.csv]", "--model.split_by=x", "--model.split_by=null", "--model.extra.a=[1]"
    )
    found = found["model"]["init_args"]
    assert (found["path"], found["split_by"], found["extra"]) == (["a.csv", "b.csv"], None, {"a": [1]})


@pytest.mark.slow
def test_a_long_list_is_not_checked_entry_by_entry(fit, monkeypatch):
    """jsonargparse copies the list for each entry."""
    classes = [*(f"class{k}" for k in range(300)), "007", 3, 2.5, True]
    adapt, seen = _typehints.adapt_typehints, []

    def counted(value, *args, **kwargs):
        if not kwargs.get("serialize"):
            seen.append(value)
        return adapt(value, *args, **kwargs)

    monkeypatch.setattr(_typehints, "adapt_typehints", counted)
    found = fit(TEXTS, "--model.classes", json.dumps(classes))
    assert repr(found["model"]["init_args"]["classes"]) == repr(classes)
    assert fit(yaml.safe_dump(found)) == found
    assert "class7" not in seen


@pytest.mark.parametrize(
    ("content", "words", "said"),
    [
        (CONFIG + "trainer:\n  log_every_n_steps: 5\n", [], "a.yaml: 'trainer' is in lines 1 and 7"),
        (("# für\n" + CONFIG).encode("latin-1"), [], "a.yaml, line 1: not UTF-8 text; save the file as UTF-8"),
        (CONFIG, ["--trainer.strategy={name: diloco, name: ddp}"], "--trainer.strategy: 'name' is twice in line 1"),
        (CONFIG, ["--trainer.max_steps=1.5"], "max_steps=1.5: must be of type int"),
        (TEXTS, ["--model.extra={a: [1], a: [2]}"], "extra: 'a' is twice in line 1"),
    ],
    ids=range(5),
)
def test_refused_in_one_line(fit, content, words, said):
    assert re.fullmatch(rf"dopt fit: .*{re.escape(said)}.*\n", fit(content, *words))


@pytest.mark.slow
def test_a_checkpoint_is_named_as_such(fit, tmp_path):
    torch.save({"weights": torch.zeros(3)}, tmp_path / "last.ckpt")
    assert fit("{}", "-c", "last.ckpt").startswith("dopt fit: last.ckpt: is a checkpoint, not text; to continue a run")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a:\n  - b: 1\n    c: 2\n    'b': 3\n", ": 'b' is in lines 2 and 4"),
        ("a: {b: 1}\na.b: 2\n", ": 'a.b' is in lines 1 and 2"),
        ("a:\n\tb: 1\n", ", line 2: not YAML: indented with a tab"),
        ("a: 1\n---\nb: 1\n", ", line 2: not YAML: --- begins a second document"),
        ("a: &a [*a]\n", ", line 1: *a stands within its own value"),
        ("a: *b\n", ", line 1: not YAML: found undefined alias"),
    ],
)
def test_yaml_is_refused_with_its_line(text, said, tmp_path):
    with pytest.raises(FileError, match=re.escape(f"a.yaml{said}")):
        read_yaml(write(tmp_path / "a.yaml", text))


def test_merged_keys_and_equal_repetitions_are_accepted(tmp_path):
    text = "a: &a {x: 1, y: 2}\nb: {<<: *a, x: 3}\nc: [1]\nc: [1]\nd: {x: 5}\n"
    assert read_yaml(write(tmp_path / "a.yaml", text)) == yaml.safe_load(text)
