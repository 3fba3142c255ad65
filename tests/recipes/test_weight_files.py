"""The files of a pretrained model. A hub that fails must not be taken for a model without an index."""

import pytest
import torch

from lightning_dopt.pretrained.weight_files import WeightFiles


@pytest.mark.parametrize(("cause", "words"), [(ConnectionError("503"), "try again"), (None, "no model.safetensors$")])
def test_the_error_says_which_it_was(cause, words, monkeypatch):
    def fetch(_, file):
        raise OSError(f"no {file}") from (cause if "index" in file else None)

    monkeypatch.setattr(WeightFiles, "_fetch", fetch)
    with pytest.raises((OSError, ValueError), match=words):
        WeightFiles("someone/tiny")


def test_tensors_are_read_singly_and_a_cut_file_is_named(tmp_path):
    pytest.importorskip("transformers")
    file = tmp_path / "model.safetensors"
    stored = {"matrix": torch.randn(50, 30).bfloat16(), "count": torch.tensor(3), "small": torch.ones(2).to(torch.int8)}
    pytest.importorskip("safetensors.torch").save_file(stored, file)
    files = WeightFiles(str(tmp_path))
    assert torch.equal(files.read("matrix", torch.float32), stored["matrix"].float())
    files.read("count").add_(1)
    assert files.read("count") == 3
    assert len(set(files.samples().values())) == 3
    with pytest.raises(ValueError, match="small is stored as I8"):
        files.read("small")
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(ValueError, match=r"model\.safetensors is damaged or incomplete"):
        WeightFiles(str(tmp_path))
