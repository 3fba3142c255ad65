"""The precision that the user has chosen for the model never reaches the arithmetic of a plan."""

from __future__ import annotations

import ast
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from lightning.pytorch.plugins import HalfPrecision
from torch import nn
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode

import lightning_dopt as dopt
from lightning_dopt import compress, plans
from lightning_dopt._utils.products import add_matmul, matmul
from lightning_dopt.corrections.stiefel import polar
from lightning_dopt.optim.dion2 import orthonormalize
from lightning_dopt.outer.isotropic import with_equal_singular_values
from lightning_dopt.outer.newton_schulz import make_each_isotropic, make_isotropic
from tests.support.compressors import COMPRESSORS
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.trainer_tools import flat, on_ranks

PRODUCTS = {"mm", "bmm", "addmm", "baddbmm", "addmm_", "baddbmm_"}


class Rounding(TorchDispatchMode):
    """Cuts the operands of float32 products, as matrix units may: to bfloat16 on a CPU, and to TF32 on a GPU."""

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        if operation.overloadpacket.__name__ in PRODUCTS and args[-1].dtype == torch.float32:
            mask = -(1 << (16 if args[-1].is_cpu else 13))
            args = (*args[:-2], *((each.view(torch.int32) & mask).view(torch.float32) for each in args[-2:]))
        return operation(*args, **kwargs or {})


@contextmanager
def medium(device):
    torch.set_float32_matmul_precision("medium")
    try:
        with Rounding():
            yield
    finally:
        torch.set_float32_matmul_precision("highest")


def autocast(device):
    return torch.autocast(device, torch.bfloat16)


def isotropic(matrix):
    make_isotropic([matrix])
    return matrix


def stacked(matrix):
    stack = torch.stack([matrix, -matrix])
    make_each_isotropic(stack)
    return stack


WORK = {
    "product": lambda matrix: matmul(matrix.T, matrix),
    "added product": lambda matrix: add_matmul(matrix[:64].clone(), matrix.T, matrix, 0.5, 2.0),
    "isotropic": isotropic,
    "stacked": stacked,
    "equal singular values": with_equal_singular_values,
    "polar": lambda matrix: polar(matrix, "svd"),
    "dion2": orthonormalize,
    "low rank": compress.LowRank(8).roundtrip,
    "drive": compress.DRIVE().roundtrip,
}


def error(name, setting, device="cpu"):
    """Return the relative error for a change of nearly rank one, where iterations amplify rounding most."""
    torch.manual_seed(0)
    matrix = (torch.randn(96, 1) * torch.randn(64) + 0.01 * torch.randn(96, 64)).to(device)
    expected = WORK[name](matrix.clone())
    with setting(device):
        found = WORK[name](matrix.clone())
    return float((found - expected).norm() / expected.norm())


@pytest.mark.parametrize("name", WORK)
def test_on_a_cpu(name):
    assert error(name, autocast) == 0
    assert error(name, medium) < 2e-4


@pytest.mark.parametrize("compressor", COMPRESSORS, ids=repr)
def test_every_compressor(compressor):
    """A thread that encodes during a step of ``bf16-true`` also sees that default dtype."""
    matrix = torch.randn(96, 64)
    expected = compressor.roundtrip(matrix)
    with medium("cpu"), HalfPrecision("bf16-true").forward_context():
        found = compressor.roundtrip(matrix)
    assert (found - expected).norm() <= 1e-4 * expected.norm()


def errors_on_device(_):
    return {name: error(name, medium, DEVICE) for name in WORK}


@pytest.fixture
def device():
    yield from device_ranks(__name__)


class TestOnDevice:
    pytestmark = MARKS

    def test_with_tf32(self, device):
        (errors,) = device.run(errors_on_device, 1, DEVICE)
        assert errors["product"] < 2e-6
        assert max(errors.values()) < 1e-3, errors


@pytest.mark.slow
@pytest.mark.smoke
def test_a_machine_may_step_within_autocast(tmp_path):
    def train(is_cast):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(30, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 2))
        optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
        plan = plans.slow_link(32, fragments=4, overlap=8)
        with dopt.attach(model, optimizer, plan, url=tmp_path / str(is_cast), site_options={"pace": False}):
            for inputs in torch.randn(70, 16, 30):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), (inputs[:, 0] > 0).long()).backward()
                with torch.autocast("cpu", torch.bfloat16, enabled=is_cast):
                    optimizer.step()
        return flat(model)

    ((cast, plain),) = on_ranks(lambda _: (train(True), train(False)), 1)
    assert_close(cast, plain, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.smoke
def test_plans_have_no_other_products_but_those_in_float64():
    package = Path(dopt.__file__).parent
    names = PRODUCTS | {"matmul", "einsum", "tensordot"}
    found = set()
    for folder in ("combine", "compress", "corrections", "engine", "optim", "outer", "sites", "sync"):
        for file in (package / folder).rglob("*.py"):
            for node in ast.walk(ast.parse(file.read_bytes())):
                if isinstance(node, ast.MatMult) or getattr(node, "attr", "") in names:
                    found.add(file.relative_to(package).as_posix())
    assert found == {"combine/contribution.py", "outer/isotropic.py"}
