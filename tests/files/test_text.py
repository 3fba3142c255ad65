"""One text however it is saved, numbers in each style, folders without litter, and errors with their place."""

import gzip
import io
import os
import re

import pytest
import torch

from lightning_dopt.files import (
    CutOffError,
    FileError,
    lines,
    read_table,
    read_text,
    read_yaml,
    suffix,
    walk,
)
from tests.support.saved import SAVED, write

TEXT = "size: Größe\n\nlast: 1\n"


@pytest.mark.parametrize("saved", SAVED)
def test_the_same_text_however_it_is_saved(saved, tmp_path):
    file = write(tmp_path / "a", SAVED[saved](TEXT))
    assert list(lines(file)) == TEXT.splitlines(keepends=True)
    assert (read_text(file), read_text(file, size=8)) == (TEXT, TEXT[:8])
    assert read_yaml(file) == {"size": "Größe", "last": 1}


def test_an_encoding_counts_only_without_a_byte_order_mark(tmp_path):
    for saved in ("utf-16-be", "utf-8-sig", "utf-32"):
        assert read_text(write(tmp_path / "a", TEXT.encode(saved)), "utf-16-be") == TEXT


def test_a_pipe_is_read_once():
    source, sink = os.pipe()
    os.write(sink, SAVED["gzip"](TEXT))
    os.close(sink)
    assert read_text(f"/dev/fd/{source}") == TEXT
    os.close(source)


def checkpoint(**options):
    stream = io.BytesIO()
    torch.save({"state_dict": {}}, stream, **options)
    return stream.getvalue()


@pytest.mark.parametrize(
    ("content", "kind", "said"),
    [
        ("a\nfür\n".encode("latin-1"), FileError, ", line 2: not UTF-8 text; save the file as UTF-8"),
        (b"a long line\nb\0c\n", FileError, ", line 2: has a NUL character"),
        (b"a\nb" + bytes(99), CutOffError, ", line 2: has a NUL character"),
        (gzip.compress(TEXT.encode())[:-9], CutOffError, ": cannot be read: Compressed file ended"),
        (TEXT.encode("utf-16")[:-1], CutOffError, ": cannot be read"),
        (checkpoint(), FileError, ": is a checkpoint"),
        (checkpoint(_use_new_zipfile_serialization=False), FileError, ": is a checkpoint"),
        (b"PK\x03\x04" + bytes(40), FileError, ": is a workbook or an archive"),
        (bytes(range(20)), FileError, ", line 1: has a NUL character"),
        (
            TEXT.encode("utf-16-le"),
            FileError,
            ", line 1: has a NUL character; is it binary, damaged, or UTF-16 without",
        ),
    ],
    ids=range(10),
)
def test_an_error_names_file_place_and_cause(content, kind, said, tmp_path):
    file = write(tmp_path / "a", content)
    for read in (read_text, lambda file: list(lines(file))):
        with pytest.raises(kind, match=f"^{re.escape(f'{file}{said}')}.*\\Z"):
            read(file)


def test_a_folder_without_hidden_files_and_circles(tmp_path):
    root = tmp_path / ".hidden itself"
    for name in ("b/A.TXT.gz", "a.txt", ".DS_Store", "._a.txt", "a.txt~", "__MACOSX/a.txt", "b/Thumbs.db", "~$a.txt"):
        write(root / name, "")
    (root / "b" / "up").symlink_to(root)
    assert [(file.name, suffix(file)) for file in walk(root)] == [("a.txt", ".txt"), ("A.TXT.gz", ".txt")]


JOINED = 'text,label\n"a,0\nb,1\nc,0\nd",1\n'


def test_quotes_that_may_join_rows_are_refused_unless_the_file_shows_its_quoting(tmp_path):
    with pytest.raises(FileError, match="line 2: quotes join 4 lines"):
        list(read_table(write(tmp_path / "a.csv", JOINED), bool).rows)
    table = read_table(write(tmp_path / "a.csv", JOINED + '"yes, sir",0\n'), bool)
    assert [cells for _, cells in table.rows] == [["a,0\nb,1\nc,0\nd", "1"], ["yes, sir", "0"]]


def test_a_number_that_yaml_would_read_as_octal_is_refused(tmp_path):
    with pytest.raises(FileError, match="line 2: 010 means 8 in YAML"):
        read_yaml(write(tmp_path / "a.yaml", "a: 007\nb: 010\n"))
    assert read_yaml(write(tmp_path / "a.yaml", "a: 007\nb: '010'\n")) == {"a": 7, "b": "010"}
