"""A hub that fails must not be taken for a model without an index."""

import pytest

from lightning_dopt.pretrained.weight_files import WeightFiles


@pytest.mark.parametrize(("cause", "words"), [(ConnectionError("503"), "try again"), (None, "no model.safetensors$")])
def test_the_error_says_which_it_was(cause, words, monkeypatch):
    def fetch(_, file):
        raise OSError(f"no {file}") from (cause if "index" in file else None)

    monkeypatch.setattr(WeightFiles, "_fetch", fetch)
    with pytest.raises((OSError, ValueError), match=words):
        WeightFiles("someone/tiny")
