"""Files of a real size: the cache, workers, ranks that wait, and memory that does not grow with a line or a list."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import time
import tracemalloc
from pathlib import Path

import pytest
import torch
from lightning_dopt.recipes._common import data_sharing
from lightning_dopt.recipes.llm.finetune import cache, json_rows, parallel, rows, stored
from lightning_dopt.recipes.llm.finetune.examples import CausalMaker
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from lightning_dopt.recipes.llm.finetune.records import Columns, Text

from tests.recipes.tokenizing import tokenize
from tests.support.clock import real_time
from tests.support.tiny_lm import CHATML, TextData, save_chats, tokenizer, tokenizers, transformers
from tests.support.trainer_tools import on_ranks, trainer

FORK = multiprocessing.get_context("fork")


def read(path, cache=None, template=CHATML, **options):
    data = TextData(str(path), cache=cache and str(cache), **{"context": 32, **options})
    return data._read(Tokenization("tiny", tokenizer(template)))[0]


def entries(folder: Path) -> list[Path]:
    return [entry for entry in folder.iterdir() if entry.is_dir()]


def records(file: Path):
    return list(rows.records(file, Columns(None), None))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_tokens_are_found_by_content_tokenizer_and_options(tmp_path: Path, monkeypatch) -> None:
    file, folder = Path(save_chats(tmp_path / "a.jsonl", range(9))), tmp_path / "cache"
    first = read(file, folder)
    with monkeypatch.context() as patch:
        patch.delattr(CausalMaker, "_tokenized")
        with pytest.warns(UserWarning, match=r"are cut .* at \S+moved.jsonl, line"):
            assert read(file.rename(tmp_path / "moved.jsonl"), folder).fingerprint == first.fingerprint
    file, before = tmp_path / "moved.jsonl", (tmp_path / "moved.jsonl").stat()
    others = [read(file, folder, context=33), read(file, folder, CHATML.replace("\n", " "))]
    others.append(read(file, folder, columns=["prompt"]))
    file.write_text(file.read_text().replace("Say", "Sag"))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    others.append(read(file, folder))
    assert len({split.fingerprint for split in (first, *others)}) == len(entries(folder)) == 5


def test_rules_of_a_tokenizer_count_although_its_vocabulary_is_equal() -> None:
    plain, changed = tokenizer(), tokenizer()
    changed.backend_tokenizer.normalizer = tokenizers.normalizers.Replace("q", "k")
    assert Tokenization("a", plain).identity() == Tokenization("b", tokenizer()).identity()
    assert Tokenization("a", plain).identity() != Tokenization("a", changed).identity()


def test_only_large_files_that_are_not_private_are_kept_by_default(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    data = TextData(save_chats(tmp_path / "a.jsonl", range(9)))
    assert data._cache_folder(data._files) is None
    monkeypatch.setattr(cache, "SMALL", 10)
    assert data._cache_folder(data._files) == tmp_path / "lightning_dopt" / "tokens"
    data.private = True
    assert data._cache_folder(data._files) is None


def writer(folder: Path) -> None:
    CausalMaker(Tokenization("tiny", tokenizer()), 4).write([("", Text("Some text."))], folder, "")


def test_a_killed_writer_and_a_damaged_entry_leave_nothing_wrong(tmp_path: Path) -> None:
    def killed(folder: Path) -> None:
        writer(folder)
        os.kill(os.getpid(), signal.SIGKILL)

    process = FORK.Process(target=cache.cached, args=(tmp_path / "entry", killed))
    process.start()
    process.join()
    assert not stored.is_whole(tmp_path / "entry")
    digests = cache.cached(tmp_path / "entry", writer).digests
    assert entries(tmp_path) == [tmp_path / "entry"]
    os.truncate(tmp_path / "entry" / "tokens.bin", 4)
    again = cache.cached(tmp_path / "entry", writer)
    assert torch.equal(again.digests, digests)
    assert tokenizer().decode(again.row(2)[0]) == "t.<|eos|>"


@pytest.mark.slow
def test_of_two_writers_one_tokenizes(tmp_path: Path) -> None:
    both, written = FORK.Barrier(2), FORK.Value("i", 0)

    def counted(folder: Path) -> None:
        with written.get_lock():
            written.value += 1
        writer(folder)

    def start() -> None:
        both.wait()
        assert len(cache.cached(tmp_path / "entry", counted)) == 3

    processes = [FORK.Process(target=start) for _ in range(2)]
    for step in ("start", "join"):
        for process in processes:
            getattr(process, step)()
    assert ([process.exitcode for process in processes], written.value) == ([0, 0], 1)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_workers_give_the_examples_notes_and_errors_of_one_process(tmp_path: Path, monkeypatch) -> None:
    file = Path(save_chats(tmp_path / "a.jsonl", range(20)))
    file.write_text(file.read_text() + "".join(f'{{"text": "Text {k}"}}\n' for k in range(40)))
    alone = read(file)
    monkeypatch.setattr(parallel, "_BATCH", 50)
    monkeypatch.setattr(parallel, "cores", lambda: 2)
    random = torch.get_rng_state()
    together = read(file)
    assert (together.fingerprint, together.examples.about) == (alone.fingerprint, alone.examples.about)
    assert torch.equal(torch.get_rng_state(), random)
    assert os.getpid() not in set(parallel.mapped(lambda batch: os.getpid(), records(file)))
    with pytest.raises(ValueError, match=r"^\S+a.jsonl, line 1: the chat does not fit .*never\Z"):
        read(file, template="{{ raise_exception('never') }}")


@pytest.mark.slow
@real_time
def test_a_rank_waits_for_the_preparation_of_another_beyond_the_timeout(monkeypatch) -> None:
    from datetime import timedelta

    monkeypatch.setattr(data_sharing, "_BEAT", 0.05)

    def job(rank):
        made = trainer("ddp")
        torch.distributed.barrier()
        torch.distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=1))
        return data_sharing.on_every_rank(made, lambda: time.sleep(2.5 * rank) or rank)

    assert on_ranks(job) == [0, 1]


# ---------------------------------------------------------------------- long lines and lists


def word_pieces():
    """A tokenizer that puts a space before each text, as Llama's does: a cut at a wrong place changes its tokens."""
    inner = tokenizers.Tokenizer(tokenizers.models.BPE())
    inner.normalizer = tokenizers.normalizers.Prepend(" ")
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="never")
    inner.train_from_iterator(
        ["one two three"], tokenizers.trainers.BpeTrainer(special_tokens=["</s>"], show_progress=False)
    )
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token="</s>")


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
def test_a_long_line_has_the_tokens_of_the_whole_text(name: str, tmp_path: Path, monkeypatch) -> None:
    for constant, size in (("_PIECE", 20), ("_LINE", 41), ("_BEFORE", 9)):
        monkeypatch.setattr(rows, constant, size)
    made, text = word_pieces(), "one three  two three " * 30 + "one"
    (tmp_path / name).write_text(text if name == "a.txt" else json.dumps({"text": text}))
    pieces = records(tmp_path / name)
    assert len(pieces) > 10
    assert tokenize(pieces, Tokenization("", made), 999, "").row(0)[0].tolist() == [*made(text).input_ids, 0]


ROWS = [{"text": f'é "{k}"', "n": -1.5e10, "ok": [True, None]} for k in range(12)]


@pytest.mark.parametrize("window", [16, 17, 23, 50])
@pytest.mark.parametrize(
    "value", [ROWS, {"version": 12345.5, "data": ROWS, "more": [1]}, {"text": "a" * 99}, [1e22] * 20]
)
def test_json_is_the_same_through_any_window(value, window: int, tmp_path: Path, monkeypatch) -> None:
    def outcome():
        try:
            return records(file)
        except ValueError as error:
            return str(error)

    file = tmp_path / "a.json"
    for text in (json.dumps(value), json.dumps(value, indent=1)):
        for content in (text, f"{text}\n{text}\n", text[:-3], text[: len(text) // 2] + "\n", text.replace(",", ";", 1)):
            file.write_text(content)
            whole = outcome()
            with monkeypatch.context() as patch:
                patch.setattr(json_rows, "_WINDOW", window)
                assert outcome() == whole


@pytest.mark.parametrize("name", ["line.txt", "no_spaces.txt", "list.json", "wrapped.json"])
def test_memory_does_not_grow_with_the_file(name: str, tmp_path: Path, monkeypatch) -> None:
    for module, constant in ((rows, "_PIECE"), (rows, "_LINE"), (json_rows, "_WINDOW")):
        monkeypatch.setattr(module, constant, 10_000)
    table = [{"text": "word " * 1000}] * 400
    contents = {"line": "word " * 400_000, "no_spaces": "words" * 400_000, "list": table, "wrapped": {"data": table}}
    content = contents[Path(name).stem]
    (tmp_path / name).write_text(content if isinstance(content, str) else json.dumps(content))
    tracemalloc.start()
    size = sum(len(record.text) for _, record in rows.records(tmp_path / name, Columns(None), None))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert size >= 1_999_999
    assert peak < size / 4
