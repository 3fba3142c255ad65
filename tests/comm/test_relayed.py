"""The data and the addresses that relayed ranks take from each other."""

import json
import pickle
from argparse import Namespace
from collections import Counter, UserDict, defaultdict
from datetime import timedelta
from http import HTTPStatus
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from lightning_dopt.checkpoints import foreign
from lightning_dopt.comm.relayed import _private_gloo, encoding
from tests.support.tools import need_linux


def as_tensor(content):
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def test_plain_data_arrives_as_it_was():
    matrix = torch.arange(6.0).view(2, 3)
    values = [
        [None, True, 2**70, float("nan"), -0.0, 1j, "é", b"\0\xff\1", b"", ["tensor"], (), {1}, {(1, 2): {}}],
        [Path("a/b"), timedelta(1, 2, 3), Namespace(a=1), Counter({3: 2}), torch.Size([2]), torch.int8, matrix.device],
        [matrix, matrix.T, matrix[:1, 1], matrix[0, 1], matrix[:0], matrix.bfloat16(), matrix > 1],
        [np.float64(1.5), np.bool_(True), np.arange(6).reshape(2, 3).T, np.array(["ab"]), np.empty(0)],
    ]
    assert repr(encoding.from_tensor(encoding.to_tensor(values))) == repr(values)


@pytest.mark.parametrize("value", [nn.Tanh(), print, np.array([None]), torch.eye(2).to_sparse()])
def test_other_objects_are_refused_where_they_are_sent(value):
    with pytest.raises(TypeError, match="cannot be sent"):
        encoding.to_tensor({"a": [value]})


@pytest.mark.parametrize(
    "tree",
    [
        ["print", "x"],
        ["array", "O", ["tuple", 1], ["bytes", 0, 8]],
        ["tensor", 0, 8, "torch.int8", 99],
        ["enum", "os", "environ", "HOME"],
        [],
        None,
    ],
)
def test_other_bytes_are_refused_where_they_arrive(tree):
    text = json.dumps(tree).encode()
    content = pickle.dumps(nn.Tanh()) if tree is None else len(text).to_bytes(16, "little") + text + bytes(8)
    with pytest.raises(TypeError, match="not plain data"):
        encoding.from_tensor(as_tensor(content))


def test_the_objects_of_a_script_keep_their_classes_or_are_refused():
    values = [defaultdict(list, a=[HTTPStatus.OK]), bytearray(b"a"), np.float64(1), True]
    assert repr(encoding.from_tensor(encoding.to_tensor(values, exact=True))) == repr(values)
    for value in (UserDict(a=1), defaultdict(print), torch.__version__):
        with pytest.raises(TypeError, match="cannot be sent"):
            encoding.to_tensor([value], exact=True)


def test_a_checkpoint_travels_without_its_pickle(tmp_path):
    layer = nn.BatchNorm1d(50)
    weights = nn.Sequential(layer, layer).state_dict()
    torch.save({"state_dict": weights, "hyper_parameters": {"activation": nn.Tanh()}}, tmp_path / "sent")
    parts = list(foreign.contents(str(tmp_path / "sent"), 128))
    assert max(map(len, parts)) == 128
    foreign.write(iter(parts), str(tmp_path / "received"))
    (received,) = torch.load(tmp_path / "received", weights_only=True).values()
    torch.testing.assert_close(received, weights, rtol=0, atol=0)
    assert received._metadata == weights._metadata
    assert received["0.weight"].data_ptr() == received["1.weight"].data_ptr()

    torch.save({"callbacks": nn.Tanh()}, tmp_path / "sent")
    with pytest.raises(OSError, match=r"Tanh cannot be sent.* copy .* yourself"):
        list(foreign.contents(str(tmp_path / "sent"), 128))


def test_an_unknown_address_of_gloo_is_refused_in_one_line(monkeypatch):
    need_linux("fixed ranks by invitation")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    _private_gloo.check()
    monkeypatch.setattr(_private_gloo, "_ADDRESS", _private_gloo._LENGTH)
    with pytest.raises(ValueError, match=r"^torch .* gloo's address has an unknown form; .*slow_link.$"):
        _private_gloo.check()
