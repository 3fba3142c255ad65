"""The update of a pipeline is that of the loss of the whole batch, or the loss is refused."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import PipelineStrategy
from lightning_dopt._utils.random import forked_random
from lightning_dopt.strategies.pipeline.runtime.batches import cut_batch
from lightning_dopt.strategies.pipeline.runtime.shares import LossShares
from tests.support.trainer_tools import flat, on_ranks, trainer

CLASSES = torch.tensor([0.1, 1.0, 5.0], dtype=torch.float64)


def tokens(y, t, **options):
    return functional.cross_entropy(y.flatten(0, 1), t.flatten(), **options)


def each(y, t):
    return tokens(y, t, reduction="none").view(t.shape)


def in_place(y, t):
    total = each(y, t).sum()
    total /= int((t >= 0).sum())
    return total


def with_a_branch(y, t):
    loss = y.square().mean()
    return loss + y[t < 0].square().mean() if (t < 0).any() else loss


def shifted_by_hand(y, t):
    return each(y, t).sum() * (1 / max(1, int((t >= 0).sum())))


LOSSES = {
    "tokens": tokens,
    "class weights": lambda y, t: nn.CrossEntropyLoss(CLASSES, label_smoothing=0.1)(y.transpose(1, 2), t),
    "likelihood": lambda y, t: functional.nll_loss(y.log_softmax(-1).flatten(0, 1), t.flatten(), CLASSES),
    "selected": lambda y, t: functional.cross_entropy(y[t >= 0], t[t >= 0]),
    "mean of selected": lambda y, t: each(y, t)[t >= 0].mean(),
    "mask": lambda y, t: each(y, t).sum() / (t >= 0).sum(),
    "clamped mask": lambda y, t: each(y, t).sum() / (t >= 0).sum().clamp(min=1),
    "in place": in_place,
    "two means": lambda y, t: tokens(y / 2, t) + 0.3 * functional.mse_loss(y, y.detach().sin()),
    "mean of losses": lambda y, t: torch.stack([tokens(y, t), y.square().mean()]).mean(),
    "loop over samples": lambda y, t: sum(row[: 1 + int((n < 0).sum())].mean() for row, n in zip(y, t, strict=True)) / len(y),
    "sum": lambda y, t: tokens(y, t, reduction="sum"),
    "sum by a constant": lambda y, t: tokens(y, t, reduction="sum") / 100,
    "branch": with_a_branch,
}  # fmt: skip


def batches():
    """Seven samples each: without padding, with it, and with a micro-batch that has no label."""
    generator = torch.Generator().manual_seed(0)
    for lengths in ([5] * 7, [5, 4, 2, 1, 3, 5, 2], [2, 5, 0, 0, 3, 1, 4]):
        y = torch.randn(7, 5, 3, generator=generator, dtype=torch.float64)
        t = torch.randint(3, (7, 5), generator=generator)
        yield y.requires_grad_(), t.masked_fill(torch.arange(5) >= torch.tensor(lengths)[:, None], -100)


def in_parts(shares, y, t, seeded=lambda m: nullcontext()):
    shares.begin(t)
    outputs, parts = cut_batch(y, 3)[0], cut_batch(t, 3)[0]
    return sum(shares.weighted(shares.rehearse, outputs[m], m, parts, seeded) for m in range(3))


def assert_as_the_whole(loss, shares, chosen):
    for y, t in chosen:
        found, wanted = in_parts(shares, y, t), loss(y, t)
        torch.testing.assert_close(found, wanted)
        torch.testing.assert_close(*(torch.autograd.grad(value, y) for value in (found, wanted)))


@pytest.mark.parametrize("first", [0, 1, 2])
@pytest.mark.parametrize("name", LOSSES)
def test_micro_batches_add_up_to_the_whole_batch(name, first):
    chosen = list(batches())
    assert_as_the_whole(LOSSES[name], LossShares(LOSSES[name], None, True, ""), chosen[first:] + chosen[:first])


def test_large_outputs_are_checked_with_two_samples(monkeypatch):
    monkeypatch.setattr("lightning_dopt.strategies.pipeline.runtime.shares.CHECKED_BYTES", 1)
    sizes = []

    def loss(y, t):
        sizes.append(len(y))
        return tokens(y, t)

    y, t = list(batches())[1]
    torch.testing.assert_close(in_parts(LossShares(loss, None, True, ""), y, t), tokens(y, t))
    assert max(sizes) == 3, "the largest micro-batch"


def test_a_mean_that_is_not_recognized_needs_the_count_of_the_module():
    padded = list(batches())[1:]
    with pytest.raises(ValueError, match=r"gradients differ by \d+\.\d%; advice$"):
        in_parts(LossShares(shifted_by_hand, None, True, "advice"), *padded[0])
    assert_as_the_whole(shifted_by_hand, LossShares(shifted_by_hand, lambda t: (t >= 0).sum(), True, ""), padded)
    with pytest.raises(ValueError, match="gradients differ"):
        in_parts(LossShares(shifted_by_hand, len, True, ""), *padded[0])


def contrastive(y, t):
    return functional.cross_entropy(y[:, 0] @ y[:, 1].T, torch.arange(len(y)))


@pytest.mark.parametrize(
    "loss",
    [contrastive, lambda y, t: y.square().mean().sqrt(), lambda y, t: y.var(0).mean(), lambda y, t: y[y > 0].mean()],
)
def test_losses_that_couple_samples_are_refused_unless_the_check_is_off(loss):
    y, t = next(batches())
    with pytest.raises(ValueError, match=r"advice$"):
        in_parts(LossShares(loss, None, True, "advice"), y, t)
    assert in_parts(LossShares(loss, None, False, ""), y, t).isfinite()


def test_random_masks_count_as_they_are_drawn():
    def masked(t):
        return t.masked_fill(torch.rand(t.shape) < 0.5, -100)

    def seeded(m):
        return forked_random(torch.device("cpu"), m)

    (y, t), drawn = next(batches()), []
    for m, part in enumerate(cut_batch(t, 3)[0]):
        with seeded(m):
            drawn.append(masked(part))
    found = in_parts(LossShares(lambda y, t: tokens(y, masked(t)), None, True, ""), y, t, seeded)
    torch.testing.assert_close(found, tokens(y, torch.cat(drawn)))


# ---------------------------------------------------------------------- with a Trainer


class Tagger(LightningModule):
    def __init__(self, loss):
        super().__init__()
        torch.manual_seed(0)
        self.model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(4))).double()
        self.loss, self.values = loss, []

    def training_step(self, batch, batch_idx):
        loss = self.loss(self.model(batch[0]), batch[1])
        self.values.append(loss.item())
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Counted(Tagger):
    def loss_count(self, batch):
        return (batch[1] >= 0).sum()


class ClipsByHand(Tagger):
    def on_after_backward(self):
        self.missing = [p.grad is None for p in self.parameters()]

    def on_before_optimizer_step(self, optimizer):
        nn.utils.clip_grad_norm_(self.parameters(), 1.0)


def fit(module, strategy, devices=2):
    x, t = (torch.cat(column).detach() for column in zip(*reversed(list(batches())), strict=True))
    made = trainer(strategy, devices, max_epochs=1, use_distributed_sampler=False)
    made.fit(module, DataLoader(TensorDataset(x, t), 7))
    return flat(module), float(made.callback_metrics["loss"]), len(module.values)


@pytest.mark.slow
def test_a_trainer_takes_the_steps_of_one_process():
    cases = [
        (Tagger, tokens, {}),
        (Tagger, LOSSES["class weights"], {"schedule": "bitpipe"}),
        (Counted, shifted_by_hand, {"engine": "native"}),
    ]

    def job(rank):
        found = [fit(kind(loss), PipelineStrategy(**options)) for kind, loss, options in cases]
        module = Tagger(contrastive)
        before = [p.detach().clone() for p in module.model[-rank].parameters()]
        with pytest.raises(
            ValueError, match=r"^PipelineStrategy: the losses of micro-batches .* loss_count\(batch\)[^\n]*$"
        ):
            fit(module, PipelineStrategy())
        assert all(map(torch.equal, before, module.model[-rank].parameters()))
        fit(Tagger(contrastive), PipelineStrategy(check_loss=False))
        names_the_weight = r"the gradient of '[\w.]+\.(weight|bias)' is on another rank; .*gradient_clip_val"
        with pytest.raises(ValueError, match=names_the_weight), pytest.warns(UserWarning, match="stages only"):
            fit(ClipsByHand(tokens), PipelineStrategy())
        return found

    answers = on_ranks(job)
    for (kind, loss, _), *found in zip(cases, *answers, strict=True):
        weights, logged, _ = fit(kind(loss), "auto", 1)
        for theirs, their_log, _ in found:
            torch.testing.assert_close(theirs, weights, rtol=1e-12, atol=1e-12)
            assert their_log == pytest.approx(logged)
    assert answers[1][0][2] == 3 * 4, "only real micro-batches leave values in the module"
