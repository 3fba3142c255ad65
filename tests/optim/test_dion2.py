"""Dion2 on whole matrices and on shards: against Muon, steps written out, and itself on one rank."""

from __future__ import annotations

import math
import tempfile
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt import ShardedStrategy
from lightning_dopt.optim import Combined, Dion2, dion2
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer
from tests.support.versions import SHARDS, needs_torch

SHAPES = ((6, 4), (5, 7), (3, 3), (1, 6), (4, 2, 3))


def exact(matrix: Tensor, *_: Any) -> Tensor:
    """The orthonormal factor of the polar decomposition."""
    u, _, v = torch.linalg.svd(matrix, full_matrices=False)
    return u @ v


def matrices(seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(shape, generator=generator) for shape in SHAPES]


def trained(optimizer: Any, weights: list[Tensor], share: Any = lambda gradient: gradient) -> None:
    """Five steps with random gradients."""
    for step in range(5):
        for p, gradient in zip(weights, matrices(step + 1), strict=False):
            p.grad = share(gradient)
        optimizer.step()


@pytest.mark.parametrize(("dtype", "error"), [(torch.float32, 0.15), (torch.bfloat16, 0.2)])
def test_orthonormalize(dtype: torch.dtype, error: float) -> None:
    for shape in ((40, 24), (24, 40), (32, 32)):
        matrix = torch.randn(shape, generator=torch.Generator().manual_seed(0)) * 1e-6
        result = dion2.orthonormalize(matrix.to(dtype)).float()
        assert float(torch.linalg.matrix_norm(result - exact(matrix), 2)) < error
        assert not dion2.orthonormalize(torch.zeros(shape, dtype=dtype)).any()


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="torch has Muon since 2.9")
def test_with_all_rows_it_is_muon(monkeypatch: pytest.MonkeyPatch) -> None:
    from torch.optim import _muon

    monkeypatch.setattr(dion2, "orthonormalize", exact)
    monkeypatch.setattr(_muon, "_zeropower_via_newtonschulz", exact)
    ours, theirs = matrices()[:4], matrices()[:4]
    options = {"lr": 0.02, "weight_decay": 0.1, "momentum": 0.9}
    trained(Dion2(ours, fraction=1, dtype=torch.float32, **options), ours)
    trained(torch.optim.Muon(theirs, nesterov=False, adjust_lr_fn="match_rms_adamw", **options), theirs)
    torch.testing.assert_close(ours, theirs, rtol=1e-5, atol=1e-5)


def test_rows_that_are_left_out_stay_for_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """One row of three in each step. L1 norms of the momentum are 7, 6, 2, then 10.5, 12, 4, then 17.5, 12, 6."""
    monkeypatch.setattr(dion2, "orthonormalize", exact)
    weights = torch.zeros(3, 2)
    options = {"lr": 1.0, "fraction": 0.3, "momentum": 0.5, "weight_decay": 0.0, "dtype": torch.float32}
    optimizer = Dion2([weights], scale="spectral", **options)
    for _ in range(3):
        weights.grad = torch.tensor([[3.0, 4.0], [0.0, 6.0], [2.0, 0.0]])
        optimizer.step()
    torch.testing.assert_close(weights, -(1.5**0.5) * torch.tensor([[1.2, 1.6], [0.0, 1.0], [0.0, 0.0]]))
    torch.testing.assert_close(optimizer.state[weights]["momentum"], torch.tensor([[3.75, 5.0], [0, 12], [6, 0]]))


@pytest.mark.slow
@needs_torch("2.5", "torch.distributed.tensor")
@pytest.mark.parametrize("n", [2, 3])
def test_shards_take_the_steps_of_whole_matrices(n: int) -> None:
    """Also with fewer rows on the last ranks, or none; the bytes that are counted are those that travel."""

    def job(rank: int) -> tuple[list[Tensor], list[Tensor], int, int]:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.tensor import Shard, distribute_tensor

        mesh = init_device_mesh("cpu", (n,))
        seen = []
        gather, exchange = dist.all_gather, dist.all_to_all_single

        def all_gather(out: list[Tensor], own: Tensor, group: Any) -> None:
            seen.append((n - 1) * own.nbytes)
            gather(out, own, group=group)

        def all_to_all_single(out: Tensor, own: Tensor, received: list[int], sent: list[int], group: Any) -> None:
            seen.append(own.nbytes - sent[rank])
            exchange(out, own, received, sent, group=group)

        def share(whole: Tensor) -> Tensor:
            return distribute_tensor(whole, mesh, [Shard(0)])

        whole, shards = matrices(), [share(p) for p in matrices()]
        options = {"lr": 0.02, "fraction": 0.4, "dtype": torch.float32}
        trained(Dion2(whole, **options), whole)
        optimizer = Dion2(shards, **options)
        dist.all_gather, dist.all_to_all_single = all_gather, all_to_all_single
        trained(optimizer, shards, share)
        dist.all_gather, dist.all_to_all_single = gather, exchange
        return whole, [p.full_tensor() for p in shards], sum(seen), optimizer.ledger.bytes

    ranks = on_ranks(job, n)
    for whole, shards, seen, counted in ranks:
        torch.testing.assert_close(shards, whole, rtol=1e-5, atol=1e-5)
        assert seen == counted
    norms = 4 * n * (n - 1) * sum(-(-shape[0] // n) for shape in SHAPES)
    rows = 2 * 4 * sum(math.ceil(0.4 * shape[0]) * math.prod(shape[1:]) for shape in SHAPES)
    assert 5 * norms < sum(counted for *_, counted in ranks) <= 5 * (norms + rows)


def test_refused() -> None:
    for options, message in (
        ({"fraction": 0.0}, r"^Dion2\(fraction=0.0\): must be a number in \(0, 1\]$"),
        ({"momentum": 1.0}, r"^Dion2\(momentum=1.0\): must be a number in \[0, 1\)$"),
        ({"scale": "muon"}, r"^Dion2\(scale='muon'\): must be one of 'adamw', 'spectral'$"),
    ):
        with pytest.raises(ValueError, match=message):
            Dion2(matrices(), **options)  # type: ignore[arg-type]
    with pytest.raises(
        ValueError, match=r"^Dion2\(params\): must be matrices, not a tensor of shape \(3,\); use AdamW for it$"
    ):
        Dion2([torch.zeros(3)])


# ---------------------------------------------------------------------- under a Trainer


def both(parameters: list[Tensor]) -> Combined:
    """Dion2 for matrices, AdamW for vectors."""
    hidden, others = ([p for p in parameters if (p.dim() > 1) == matrix] for matrix in (True, False))
    return Combined(Dion2(hidden, lr=0.02, dtype=torch.float32), torch.optim.AdamW(others, lr=0.02))


def fitted(strategy: Any, epochs: int = 2, ckpt_path: Any = None) -> tuple[Tensor, Any]:
    module = Regressor(optimizer=both, decay=0.9)
    fitter = trainer(strategy, max_epochs=epochs)
    fitter.fit(module, regression(32), ckpt_path=ckpt_path)
    weights = [getattr(p, "full_tensor", p.clone)().detach().flatten() for p in module.parameters()]
    return torch.cat(weights), fitter


@pytest.mark.slow
@SHARDS
def test_sharded_training_is_that_of_ddp_and_resumes_exactly() -> None:
    """From checkpoints in a folder and in one file."""
    folder = Path(tempfile.mkdtemp())

    def job(rank: int) -> list[tuple[Tensor, float]]:
        straight, fitter = fitted(ShardedStrategy())
        out = [(fitted("ddp")[0], 0.0), (straight, float(fitter.logged_metrics["comm/bytes/momentum"]))]
        for distributed in (True, False):
            path = folder / f"{distributed}.ckpt"
            _, half = fitted(ShardedStrategy(save_distributed_checkpoint=distributed), 1)
            half.save_checkpoint(path)
            resumed, fitter = fitted(ShardedStrategy(), ckpt_path=path)
            out.append((resumed, float(fitter.logged_metrics["comm/bytes/momentum"])))
        return out

    for (ddp, _), (straight, sent), *resumed in on_ranks(job):
        torch.testing.assert_close(straight, ddp, rtol=1e-4, atol=1e-5)
        assert sent > 0
        for weights, counted in resumed:
            assert torch.equal(weights, straight)
            assert counted == sent
