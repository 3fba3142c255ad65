"""Strides and shared memory of parameters are the user's, and the precision of a training step stays out of messages."""

from __future__ import annotations

import gc
import warnings
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

import lightning_dopt as dopt
from benchmarks.compress.compressors import COMPRESSORS
from lightning_dopt import plans
from lightning_dopt.flat.layouts import overlapping, pinned_parameters
from lightning_dopt.flat.slots import FlatTensors
from tests.support.device_plans import accepted, plan_of, world_size
from tests.support.published_plans import MADE
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

LAST = torch.channels_last


def drawn(shape, seed):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def simulated(plan, layout):
    def init(rank):
        weight = 0.1 * drawn((48, 10, 2, 2), 0)
        return {"body.weight": weight.contiguous(memory_format=layout), "head.weight": 0.1 * drawn((16, 48), 1)}

    def backward(rank, weights, step):
        assert weights["body.weight"].is_contiguous(memory_format=layout)
        for p in weights.values():
            p.grad = p.detach() + drawn(p.shape, 100 * step + rank)

    run = dopt.Simulation(plan, world_size(plan), init, backward, accepted(plan)).run(4).finish()
    return run.stacked("body.weight")


@pytest.mark.parametrize("name", MADE)
def test_no_method_depends_on_the_layout(name):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        expected = simulated(plan_of(name), torch.contiguous_format)
        torch.testing.assert_close(simulated(plan_of(name), LAST), expected, rtol=0, atol=1e-6)


class Copies(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.count += operation.overloadpacket.__name__ in ("copy_", "clone")
        return operation(*args, **kwargs or {})


def copies_in_a_step(kernel, layout):
    def init(rank):
        return {"weight": drawn((8, 4, kernel, kernel), 0).to(memory_format=layout)}

    def backward(rank, weights, step):
        assert weights["weight"].stride() == init(rank)["weight"].stride()
        weights["weight"].grad = torch.ones_like(weights["weight"])

    plan = plans.fast_gossip()
    run = dopt.Simulation(plan, 2, init, backward, accepted(plan)).run(1)
    with Copies() as copies:
        run.run(1)
    return copies.count / 2


@pytest.mark.parametrize(("kernel", "more"), [(1, 0), (3, 6)])
def test_gossip_permutes_a_weight_once_in_a_step_and_only_if_its_order_differs(kernel, more):
    """Each way, the weight takes two copies and its gradient one."""
    assert copies_in_a_step(kernel, LAST) == copies_in_a_step(kernel, torch.contiguous_format) + more


def test_overlaps_are_found():
    x = torch.zeros(4, 6)
    assert overlapping({"a": x[:2], "b": x[2:], "c": torch.zeros(3)}) == set()
    assert overlapping({"all": x, "row": x[1], "last": x[3], "c": torch.zeros(3)}) == {"all", "row", "last"}
    module = nn.Sequential(
        nn.Linear(2, 2), nn.Linear(2, 2).requires_grad_(False), nn.GRU(2, 2, bias=False, device="meta")
    )
    module[1].weight.data = module[0].weight.data
    assert pinned_parameters(module) == {"0.weight", "2.weight_ih_l0", "2.weight_hh_l0"}


@pytest.mark.parametrize(("device", "name"), [("cuda", "CUDAGraph"), ("xpu", "XPUGraph"), ("accelerator", "Graph")])
def test_a_captured_graph_keeps_the_weights_of_its_device_in_place(device, name, monkeypatch):
    kind = type(name, (), {})
    monkeypatch.setattr(torch, device, SimpleNamespace(**{name: kind}), raising=False)
    module = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, device="meta"))
    assert pinned_parameters(module) == set()
    _graph = kind()
    assert pinned_parameters(module) == {"1.weight", "1.bias"}


@pytest.mark.slow
def test_a_graph_is_found_after_the_collector_has_frozen_it(monkeypatch):
    monkeypatch.setattr(torch.cuda, "CUDAGraph", type("CUDAGraph", (), {}))

    def job(_):
        module = nn.Linear(2, 2, device="meta")
        gc.freeze()
        without = pinned_parameters(module)
        _graphs = {"step": [torch.cuda.CUDAGraph()]}
        gc.freeze()
        return without, pinned_parameters(module)

    assert on_ranks(job, 1) == [(set(), {"weight", "bias"})]


def test_a_transposed_tie_is_kept_and_the_synchronized_tensor_counts():
    a = nn.Parameter(drawn((2, 3), 0))
    b = nn.Parameter(a.data.T)
    tensors = FlatTensors({"a": a, "b": b}, [["b"]])
    tensors.hand_back()
    with tensors.gathered():
        (lane,) = tensors.select(["b"])
        assert lane.live.equal(drawn((2, 3), 0).T.flatten())
        lane.live.copy_(torch.arange(6.0))
    tensors.release()
    assert (a.data_ptr(), b.stride()) == (b.data_ptr(), (1, 3))
    assert a.equal(torch.arange(6.0).view(3, 2).T)


# ---------------------------------------------------------------------- under a Trainer


def convolutions():
    return nn.Sequential(
        nn.Unflatten(1, (2, 2, 1)),
        *(layer for _ in range(3) for layer in (nn.Conv2d(2, 2, 3, padding=1), nn.Tanh())),
        nn.Flatten(),
        nn.Linear(4, 1),
    )


class Laid(Regressor):
    """``channels_last`` from the start or from a hook, two layers with one memory, and fused AdamW."""

    def __init__(self, late=False):
        super().__init__(convolutions, lambda ps: torch.optim.AdamW(ps, lr=0.02, eps=1e-4, fused=True))
        self.late = late
        if not late:
            self.lay_out()

    def lay_out(self):
        self.to(memory_format=LAST)
        self.net[5].weight.data = self.net[3].weight.data

    def on_fit_start(self):
        if self.late:
            self.lay_out()

    def check(self):
        assert self.net[1].weight.stride() == (18, 1, 6, 2)
        assert self.net[5].weight.data_ptr() == self.net[3].weight.data_ptr()

    def loss(self, batch):
        self.check()
        return super().loss(batch)


class Captured(Regressor):
    """Reads a weight at the address that it had before the fit, as a CUDA graph would."""

    def configure_optimizers(self):
        self.captured = next(self.parameters()).detach()
        self.first = self.captured.clone()
        return super().configure_optimizers()

    def loss(self, batch):
        assert self.captured.equal(next(self.parameters()))
        return super().loss(batch)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["slow_link", "adaptive_ddp", "fast_gossip"])
def test_a_captured_weight_follows_training(name):
    def job(_):
        module = Captured()
        trainer(name, max_epochs=3).fit(module, regression(32))
        return not module.captured.equal(module.first)

    assert on_ranks(job, 2) == [True, True]


def trained(strategy, module, path=None, **options):
    trainer(strategy, max_epochs=2, **options).fit(module, regression(16), regression(8), ckpt_path=path)
    return module


@pytest.mark.slow
def test_layouts_train_as_under_ddp():
    def job(rank):
        strategies = ["ddp", dopt.CompressedDDPStrategy(dopt.Identity()), dopt.CompressedDDPStrategy(dopt.Identity())]
        return [flat(trained(strategy, Laid(late=k == 2))) for k, strategy in enumerate(strategies)]

    for expected, *others in on_ranks(job):
        for found in others:
            torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_layouts_survive_rounds_validation_and_the_end():
    def job(rank):
        ends = []
        for strategy in (
            dopt.DiLoCoStrategy(3),
            dopt.GossipStrategy(),
            dopt.AsyncGossipStrategy(),
            dopt.AsyncLocalStrategy(),
        ):
            module = trained(strategy, Laid(late=isinstance(strategy, dopt.DiLoCoStrategy)))
            module.check()
            ends.append(flat(module))
        return torch.stack(ends)

    one, other = on_ranks(job)
    assert one.equal(other)


@pytest.mark.slow
def test_a_checkpoint_resumes_in_another_layout(tmp_path):
    """With anchors, a codec's memory, and states of fused AdamW that are sent, too."""

    def job(rank):
        ends = []
        for make in (
            lambda: plans.diloco(3, codec=dopt.ErrorFeedback(dopt.Int4(block=8))),
            lambda: plans.desloc(1, {"exp_avg": 3}),
        ):
            for layout, path in ((torch.contiguous_format, None), (LAST, tmp_path / "epoch=0.ckpt")):
                module = Regressor(convolutions, Laid().make).to(memory_format=layout)
                saves = (
                    [] if path else [ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, enable_version_counter=False)]
                )
                ends.append(flat(trained(dopt.ReplicaStrategy(plan=make()), module, path, callbacks=saves)))
        return ends

    for ends in on_ranks(job):
        torch.testing.assert_close(ends[1::2], ends[::2], rtol=0, atol=1e-5)


class Moving(Regressor):
    """Moves a weight in each forward pass, as ``flatten_parameters()`` does with cuDNN."""

    def loss(self, batch):
        if not torch.is_inference_mode_enabled():
            self.net[0].weight.data = self.net[0].weight.data.clone()
        return super().loss(batch)


@pytest.mark.slow
def test_weights_that_move_are_validated_and_trained_like_others():
    def job(rank):
        seen = []

        class Look(Callback):
            def on_validation_batch_end(self, made, module, *_):
                seen.append(flat(module))

        for module in (Regressor(), Moving()):
            seen.append(flat(trained(dopt.DiLoCoStrategy(3), module, callbacks=[Look()])))
        return torch.stack(seen).chunk(2)

    for expected, found in on_ranks(job):
        assert found.equal(expected)


# ---------------------------------------------------------------------- precision


@pytest.mark.parametrize("default", [torch.bfloat16, torch.float64])
@pytest.mark.parametrize("codec", [c for c in COMPRESSORS if not isinstance(c, dopt.LowRank)], ids=repr)
def test_codecs_ignore_the_default_dtype(codec, default):
    x = drawn((48, 40), 0)
    expected = codec.decode(codec.encode(x, 1), x.shape, x.dtype, 1)
    torch.set_default_dtype(default)
    try:
        found = codec.decode(codec.encode(x, 1), x.shape, x.dtype, 1)
    finally:
        torch.set_default_dtype(torch.float32)
    assert found.dtype == x.dtype
    assert (found - x).norm() <= 1.5 * (expected - x).norm() + 1e-6


class Manual(Regressor):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(self.loss(batch))
        self.optimizers().step()


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["bf16-mixed", "bf16-true"])
def test_manual_optimization_equals_automatic_in_half_precision(precision):
    def job(rank):
        ends = []
        for codec in (dopt.LowRank(1, 1.0), dopt.Int8()):
            for make in (dopt.CompressedDDPStrategy, lambda codec: dopt.DiLoCoStrategy(2, codec=codec)):
                for module in (Regressor(), Manual()):
                    trainer(make(dopt.ErrorFeedback(codec)), max_steps=2, precision=precision).fit(module, regression())
                    ends.append(flat(module))
        return torch.stack(ends)

    for ends in on_ranks(job):
        assert ends[::2].equal(ends[1::2])


# ---------------------------------------------------------------------- other devices


@pytest.mark.parametrize("name", ["diloco", "zeroth_order", "pipeline", "async_gossip"])
def test_mps_is_refused_in_one_line(name):
    accelerator = "lightning.pytorch.accelerators.MPSAccelerator"
    with (
        mock.patch(f"{accelerator}.is_available", return_value=True),
        mock.patch("lightning.fabric.accelerators.mps.MPSAccelerator.is_available", return_value=True),
        pytest.raises(ValueError, match=r"^\w+Strategy: [^\n]*not 'mps'[^\n]*accelerator='cpu'\)$"),
    ):
        trainer(name, 1, accelerator="mps")
