"""Text, tokens and pictures of the recipes, as other tools write them."""

import gzip
import re
import struct
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from lightning_dopt.recipes.llm import Llama, TextFolder, TokenFiles, tokens
from lightning_dopt.recipes.vision import files

from tests.support.saved import SAVED, write

BOOK = "".join(f"Line {k} für the model.\n" for k in range(12))


def text_of(data):
    data.setup("fit")
    return bytes(data._train.text.tolist() + data._val.text.tolist())


@pytest.mark.parametrize("saved", SAVED)
def test_the_same_text_however_it_is_saved(saved, tmp_path):
    write(tmp_path / ("BOOK.TXT.gz" if saved == "gzip" else "Book.txt"), SAVED[saved](BOOK))
    assert text_of(TextFolder(str(tmp_path), "*.txt", context=2)) == BOOK.encode()
    assert text_of(TextFolder(str(tmp_path), context=1, max_bytes=60)) == BOOK.encode()[:60]


def test_the_book_is_read_and_the_script_is_named(tmp_path):
    for name, content in {"book.txt": BOOK, "prepare.py": "a = 1\n", ".DS_Store": "\0", ".git/a.txt": BOOK}.items():
        write(tmp_path / name, content)
    with pytest.warns(UserWarning, match="such as book.txt, and leaves out prepare.py;"):
        assert TextFolder(str(tmp_path)).files == [tmp_path / "book.txt"]
    assert [file.name for file in TextFolder(str(tmp_path), "*").files] == ["book.txt", "prepare.py"]
    write(tmp_path / "prepare.py", "a = 1\n" * 99)
    with pytest.warns(UserWarning, match="leaves out book.txt;"):
        assert TextFolder(str(tmp_path)).files == [tmp_path / "prepare.py"]


def test_other_bytes_stay_as_they_are(tmp_path):
    file = write(tmp_path / "a.txt", BOOK.encode("latin-1"))
    with pytest.warns(UserWarning, match="a.txt, line 1: not UTF-8"):
        assert text_of(TextFolder(str(file), context=2)) == BOOK.encode("latin-1")


IDS = np.array([464, 3290, 318, 50256, 13, 198] * 4)


def read(file, module=None, **options):
    data = TokenFiles(str(file), str(file), context=23, **options)
    data.trainer = SimpleNamespace(lightning_module=module)
    data.setup("fit")
    return data._train[0].tolist()


@pytest.mark.parametrize("dtype", ["uint16", "int32", "uint32", "int64", ">u2"])
def test_tokens_of_a_type_that_is_read_or_given(dtype, tmp_path):
    np.save(tmp_path / "a.npy", np.asfortranarray(IDS.astype(dtype).reshape(4, 6)))
    write(tmp_path / "a.npy.gz", gzip.compress((tmp_path / "a.npy").read_bytes()))
    assert read(tmp_path / "a.npy") == read(tmp_path / "a.npy.gz") == IDS.tolist()
    if dtype != ">u2":
        assert read(write(tmp_path / "a.bin", IDS.astype(dtype).tobytes()), dtype=dtype) == IDS.tolist()


def test_sixteen_bits_are_unsigned(tmp_path):
    content = IDS.astype("uint16").tobytes()
    assert read(write(tmp_path / "a.bin", content)) == IDS.tolist()
    assert read(write(tmp_path / "llm_c.bin", struct.pack("<3i1012x", 20240520, 1, 24) + content)) == IDS.tolist()


@pytest.mark.parametrize(
    ("content", "options", "said"),
    [
        (IDS.astype("int32"), {}, "like 32-bit ones; name the type, such as dtype='int32'"),
        ((IDS + 100_000).astype("uint32"), {}, "like 32-bit ones"),
        (IDS.astype("int64"), {}, "like 64-bit ones"),
        (IDS.astype("float32"), {}, "like floats"),
        (IDS.astype("float64"), {}, "like floats"),
        (np.frombuffer(BOOK.encode(), "uint8")[:200], {}, "like text"),
        (IDS.astype("uint16"), {"dtype": "int16"}, "position 3 is -15280"),
        (IDS.astype("uint16"), {"vocabulary": 50256}, "position 3 is 50256, beyond the vocabulary of 50256"),
    ],
    ids=range(8),
)
def test_tokens_are_refused_and_not_guessed(content, options, said, tmp_path):
    with pytest.raises(ValueError, match=rf"^TokenFiles\(train='.*a.bin'\): .*{re.escape(said)}.*\Z"):
        read(write(tmp_path / "a.bin", content.tobytes()), **options)


def test_the_vocabulary_of_the_model_holds_for_the_whole_file(tmp_path, monkeypatch):
    monkeypatch.setattr(tokens, "_CHECKED", 2)
    with pytest.raises(ValueError, match="position 3 is 50256, beyond the vocabulary of 4000"):
        read(write(tmp_path / "a.bin", IDS.astype("uint16").tobytes()), Llama(4000, 1, 1, 2, 2))


PICTURES = np.arange(0, 240, 2, dtype="uint8").reshape(2, 4, 5, 3)
ARRAYS = {
    "bytes": PICTURES,
    "channels first": PICTURES.transpose(0, 3, 1, 2),
    "floats to 1": PICTURES / 255,
    "floats to 255": PICTURES.astype("float32"),
    "around 0, channels first": (PICTURES / 127.5 - 1).transpose(0, 3, 1, 2),
    "int64": PICTURES.astype("int64"),
}


def cifar(tmp_path, pictures, labels):
    np.savez(tmp_path / "CIFAR-10.npz", x_train=pictures, y_train=labels, test_images=pictures, test_labels=labels)
    return files.load("cifar10", files.find("cifar10", tmp_path))


@pytest.mark.parametrize("kind", ARRAYS)
def test_pictures_as_floats_or_with_channels_first(kind, tmp_path):
    for labels in ([2, 0], [[2], [0]], [[0, 0, 1.0], [1, 0, 0]]):
        for part in cifar(tmp_path, ARRAYS[kind], labels):
            assert part.pictures.dtype == torch.uint8
            assert part.pictures.permute(0, 2, 3, 1).tolist() == PICTURES.tolist()
            assert part.labels.tolist() == [2, 0]


@pytest.mark.parametrize(
    ("pictures", "labels", "said"),
    [
        (PICTURES / 50 - 2, [0, 1], "not standardized"),
        (PICTURES.reshape(2, 60), [0, 1], r"not \(2, 60\)"),
        (PICTURES, [0, 1, 2], "2 images, but 3 labels"),
        (PICTURES, ["cat", "dog"], "whole numbers"),
    ],
)
def test_doubtful_pictures_are_refused(pictures, labels, said, tmp_path):
    with pytest.raises(ValueError, match=f"CIFAR-10.npz, x_train: .*{said}"):
        cifar(tmp_path, pictures, labels)


def test_idx_files_with_other_names_and_floats(tmp_path):
    values = (np.arange(24) * 10 / 255).astype(">f4").tobytes()
    write(tmp_path / "Images.idx3-ubyte", gzip.compress(b"\0\0\x0d\3" + struct.pack(">3I", 6, 2, 2) + values))
    write(tmp_path / "labels-idx1-ubyte.GZ", b"\0\0\x08\1" + struct.pack(">I", 6) + bytes(range(6)))
    _, val = files.load("mnist", files.find("mnist", tmp_path))
    assert (val.pictures.tolist(), val.labels.tolist()) == ([[[[200, 210], [220, 230]]]], [5])


def test_a_dark_picture_of_floats_stays_dark(tmp_path):
    image = pytest.importorskip("PIL.Image")
    from lightning_dopt.recipes.vision.reading import read

    image.new("F", (2, 2), 51.0).save(tmp_path / "a.tif")
    assert read(str(tmp_path / "a.tif")).getpixel((0, 0)) == 51


def test_questions_of_the_modem_recipe(tmp_path):
    pytest.importorskip("transformers")
    from lightning_dopt.recipes.llm.modem import questions

    file = write(tmp_path / "a.tsv", SAVED["utf-16"]('\n"Is ""a"" b?"\tno\n"a" or b?\tb\t\n'))
    assert questions(file) == [['Is "a" b?', "no"], ['"a" or b?', "b"]]
    assert questions(write(tmp_path / "a.csv", "Quiz\nAnswer;Id;Question\nno;1;Is it?\n")) == [["Is it?", "no"]]


def test_recipes_import_nothing_private():
    sources = (Path(__file__).parents[2] / "recipes").rglob("*.py")
    assert not [file for file in sources if re.search(r"from lightning_dopt(\.\w+)*\._", file.read_text())]
