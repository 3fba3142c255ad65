"""``--data.path`` with a data set of the hub, through ``datasets`` and a stand-in on loopback."""

import json
import os
import subprocess
import sys

import pytest
from lightning_dopt.recipes._common.data_sets.hub import name_in

from tests.support import hub

datasets = pytest.importorskip("datasets")

# A new interpreter, since the libraries read the hub's address when they are imported.
READ = """
import json, sys
from lightning_dopt.recipes.llm.classify import LabeledTexts

for options in json.loads(sys.argv[1]):
    try:
        data = LabeledTexts(**{"path": "shop/reviews", **options})
    except ValueError as error:
        print(error)
        continue
    for files in (data._files, data._val_files):
        print(*(f"{row.texts[0]}={row.label}" for file in files for _, row in data._records(file)), end=";")
    print()
"""


@pytest.mark.slow
def test_configurations_splits_slices_and_names_of_classes(tmp_path) -> None:
    english = {"train": "abc.parquet", "validation": "d.parquet", "test": "e.parquet"}
    files = {"README.md": hub.card({"en": english, "de": {"one": "d.parquet", "two": "e.parquet"}})}
    for texts in ("abc", "d", "e"):
        rows = datasets.Dataset.from_dict({"text": list(texts), "label": [0, 1, 0][: len(texts)]})
        rows.cast_column("label", datasets.ClassLabel(names=["bad", "good"])).to_parquet(tmp_path / texts)
        files[f"{texts}.parquet"] = (tmp_path / texts).read_bytes()
    cases = {
        "a=bad b=good c=bad;d=bad;": {"config": "en"},
        "b=good;e=bad;": {"config": "en", "split": "train[1:2]", "val_split": "test"},
        "a=bad b=good c=bad d=bad;;": {"config": "en", "split": "train+validation"},
        "--data.path=shop/reviews: set --data.config to one of [": {},
        "--data.path=shop/reviews: set --data.config": {"config": "fr"},
        "--data.path=shop/reviews: has the splits one, two; set --data.split": {"config": "de"},
        "--data.split=three: the files have only the split(s) one, two": {"config": "de", "split": "three"},
        "--data.path=shop/other: no such file or folder, and it cannot be loaded from the hub": {"path": "shop/other"},
    }
    with hub.serving("shop/reviews", files, tmp_path) as env:
        command = [sys.executable, "-c", READ, json.dumps(list(cases.values()))]
        done = subprocess.run(command, env=os.environ | env, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for expected, line in zip(cases, done.stdout.splitlines(), strict=True):
        assert line.startswith(expected), done.stdout


@pytest.mark.slow
def test_the_splits_of_a_converted_set_are_chosen_and_sliced_as_datasets_does(tmp_path) -> None:
    def table(texts: str) -> bytes:
        return ("text,label\n" + "".join(f"{text},x\n" for text in texts)).encode()

    files = {"train.csv": table("abcde"), "validation.csv": table("fg"), "test.csv": table("h")}
    cases = {
        "a=x b=x c=x d=x e=x;f=x g=x;": {},
        "b=x c=x;h=x;": {"split": "train[1:3]", "val_split": "test"},
        "a=x b=x g=x;h=x;": {"split": "train[:40%]+validation[-1:]", "val_split": "test"},
        "--data.split=three: the files have only the split(s) train, validation, test": {"split": "three"},
    }
    with hub.serving("shop/reviews", files, tmp_path) as env:
        command = [sys.executable, "-c", READ, json.dumps(list(cases.values()))]
        done = subprocess.run(command, env=os.environ | env, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.splitlines() == list(cases), done.stderr


def test_a_mistyped_local_path_is_not_sent_to_the_hub(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir()
    assert not any(map(name_in, ["chats", "data/chats", "date/chats.jsonl", "./a", "~/a", "/a/b", "a/b/c", "a/*"]))
    assert [name_in(path) for path in ("a/b-v1.0", "hf://datasets/data/b")] == ["a/b-v1.0", "data/b"]


@pytest.mark.slow
def test_only_chosen_parquet_files_are_downloaded_and_a_card_names_their_classes(tmp_path) -> None:
    configs = {"plain": {"train": "a.parquet", "test": "b.parquet"}}
    configs["named"] = {"train": "a.parquet"}
    features = "[{name: text, dtype: string}, {name: label, dtype: {class_label: {names: [bad, good]}}}]"
    info = f"\ndataset_info: [{{config_name: named, features: {features}}}]\n---"
    files = {"README.md": hub.card(configs).replace(b"\n---", info.encode()), "b.parquet": b"never read"}
    datasets.Dataset.from_dict({"text": ["a"], "label": [1]}).to_parquet(tmp_path / "a")
    files["a.parquet"] = (tmp_path / "a").read_bytes()
    sent = []
    with hub.serving("shop/reviews", files, tmp_path, sent) as env:
        command = [sys.executable, "-c", READ, json.dumps([{"config": name} for name in configs])]
        done = subprocess.run(command, env=os.environ | env, cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout.splitlines() == ["a=1;;", "a=good;;"], done.stderr
    assert "b.parquet" not in sent
    assert not list(tmp_path.glob("**/plain/**/*.arrow"))
