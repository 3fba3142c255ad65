"""A split by tensor computes what one process does, with four sums for each block."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from lightning_dopt import ErrorFeedback, Int8, ShardedStrategy
from lightning_dopt.strategies.sharded.split.sums import BACKWARD, FORWARD, Sums
from tests.contracts.subjects import OneReplica
from tests.contracts.table import flat
from tests.strategies.sharded.split.models import LENGTH, MODELS, Task, fitted, llama, lora, texts
from tests.support.trainer_tools import Regressor, regression, trainer

pytestmark = pytest.mark.slow
for library in ("greenlet", "transformers", "timm", "peft"):
    pytest.importorskip(library)

split = partial(ShardedStrategy, split="tensor")
MLP = {"net.up": "colwise", "net.down": "rowwise"}


def ddp():
    return OneReplica(process_group_backend="gloo", find_unused_parameters=True)


def change(world, make, strategy, **options):
    """What two steps do to the weights."""
    module = Task(make)
    before = flat(module.double() if options.get("precision") == "64-true" else module)
    made = fitted(world, module, strategy, **options)
    return flat(module) - before, made


def error(ours, right):
    return float((ours - right).abs().max() / right.abs().max())


def next_to_one_process(world, name, variants):
    right, _ = change(world, MODELS[name], ddp())
    return [error(change(world, MODELS[name], split(**options))[0], right) for options in variants]


@pytest.mark.parametrize("name", MODELS)
def test_steps_equal_those_of_one_process(ranks, name):
    variants = [{"chunks": 2}] if "lora" in name else [{}, {"chunks": 2, "tiles": 3}]
    assert max(map(max, ranks(next_to_one_process, 2, name, variants))) < 2e-5


def with_options(world):
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.05}
    adamw = partial(torch.optim.AdamW, lr=0.01, eps=1e-3, foreach=True)
    results = []
    for strategy in (ddp(), split(chunks=2)):
        module = Task(MODELS["vit"], adamw)
        made = fitted(world, module, strategy, val=texts(3), **options)
        results.append((flat(module), made.callback_metrics["val_loss"], made.predict(module, texts(3))))
    torch.testing.assert_close(results[1], results[0], rtol=0, atol=1e-5)


def test_clipping_accumulation_foreach_validation_and_prediction(ranks):
    ranks(with_options, 2)


def with_checkpointing(world, reentrant):
    def make():
        model = llama().train()
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        return model

    with pytest.raises(ValueError, match="within activation checkpointing"):
        change(world, make, split(chunks=2))
    return error(change(world, make, split())[0], change(world, llama, ddp())[0])


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing_works_without_chunks(ranks, reentrant):
    assert max(ranks(with_checkpointing, 2, reentrant)) < 2e-5


# ---------------------------------------------------------------------- messages


def counted(world, precision="32-true", **options):
    moved, made = change(world, MODELS["bytes"], split(**options), precision=precision)
    entries = made.strategy.ledger.entries
    return moved, [(entries[label].messages, entries[label].bytes) for label in (FORWARD, BACKWARD)]


def messages(world):
    right, exact = counted(world)
    elements = 2 * 2 * 2 * 3 * (LENGTH - 1) * 16  # steps, blocks, sums in a pass, samples, tokens, width
    assert exact == [(8, 4 * elements)] * 2
    halved, counts = counted(world, "bf16-mixed", chunks=2)
    assert counts == [(16, 2 * elements)] * 2
    assert error(halved, right) < 0.1
    rounded, counts = counted(world, activations=Int8(block=16, stochastic=True))
    assert counts == [(8, elements + elements // 4)] * 2
    assert 1e-5 < error(rounded, right) < 0.1
    return rounded


def test_a_block_takes_four_sums_and_copies_stay_equal_with_a_codec(ranks):
    assert torch.equal(*ranks(messages, 2))


def compressed_sum(world):
    terms = torch.randn(world.size, 3, 1001, generator=torch.Generator().manual_seed(0))
    total = Sums(world, Int8(block=64, stochastic=True)).start(terms[world.rank], FORWARD)()
    assert 0 < error(total, terms.sum(0)) < 0.03
    ring = 2 * (world.size - 1) / world.size * terms[0].nbytes
    assert world.ledger.bytes < 0.27 * ring
    return total


def test_four_ranks_also_send_a_quarter_and_get_the_same_bits(ranks):
    first, *others = ranks(compressed_sum, 4)
    assert all(torch.equal(first, other) for other in others)


def order_of_sums(world, options):
    order, usual = {FORWARD: [], BACKWARD: []}, Sums.start

    def start(sums, term, label):
        wait = usual(sums, term, label)
        if sums.checking:
            return wait
        number = sum(event[0] == "S" for event in order[label])
        order[label].append(f"S{number}")
        return lambda: order[label].append(f"W{number}") or wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Sums, "start", start)
        change(world, llama, split(**options), max_steps=1)
    return " ".join(order[FORWARD]), " ".join(order[BACKWARD])


def test_each_sum_of_a_chunk_is_in_flight_while_the_other_computes(ranks):
    expected = "S0 S1 W0 S2 W1 S3 W2 S4 W3 S5 W4 S6 W5 S7 W6 W7"
    assert ranks(order_of_sums, 2, {"chunks": 2}) == [(expected, expected)] * 2


def test_the_sums_of_all_tiles_start_before_the_first_is_awaited(ranks):
    assert ranks(order_of_sums, 2, {"tiles": 2})[0][0].startswith("S0 S1 W0 W1 S2 S3 W2 W3")


# ---------------------------------------------------------------------- dropout


class Net(nn.Module):
    def __init__(self, between=nn.Tanh, after=nn.Identity):
        super().__init__()
        self.up, self.between, self.down, self.after = nn.Linear(4, 64), between(), nn.Linear(64, 1), after()

    def forward(self, x):
        return self.after(self.down(self.between(self.up(x))))


def masks(world):
    module, seen = Regressor(partial(Net, nn.Dropout, nn.Dropout)), {"between": [], "after": []}
    for name, found in seen.items():
        hook = lambda part, _, y, found=found: found.append(y == 0) if part.training else None  # noqa: E731
        getattr(module.net, name).register_forward_hook(hook)
    torch.manual_seed(world.rank)
    fitted(world, module, split(layers=MLP, chunks=2), regression(128, batch=64))
    adapted = Task(partial(lora, dropout=0.5))
    fitted(world, adapted, split())
    return torch.stack(seen["between"]), torch.stack(seen["after"]), flat(adapted)


def test_dropout_differs_on_the_features_of_ranks_and_is_equal_elsewhere(ranks):
    (between, after, adapted), (other_between, other_after, other_adapted) = ranks(masks, 2)
    assert torch.equal(after, other_after)
    assert torch.equal(adapted, other_adapted)
    for one, other in ((between, other_between), (between[0], between[1]), (between[0], between[2])):
        assert 0.4 < (one == other).float().mean() < 0.6  # ranks, chunks, steps


# ---------------------------------------------------------------------- refusals


class Gated(nn.Module):
    def forward(self, x):
        gate, value = x.chunk(2, -1)
        return torch.cat([gate * value] * 2, -1)


class Normalized(nn.Module):
    def forward(self, x):
        return nn.functional.normalize(x, dim=-1) * x.shape[-1] ** 0.5


class Centered(nn.Module):
    def forward(self, x):
        return x - x.mean(0)


class Mean(nn.Module):
    def forward(self, x):
        return x.mean()


class OnItsOwn(Regressor):
    def loss(self, batch):
        return self.net.up(batch[0]).mean()


class Shifted(nn.Module):
    """Mixes the features a little, by a gate that starts at zero."""

    def __init__(self):
        super().__init__()
        self.gate = nn.Parameter(torch.zeros(()), requires_grad=False)

    def forward(self, x):
        return x + 0.02 * self.gate * x.flip(-1)


class OnlyReal(nn.Module):
    def forward(self, x):
        return {32: x}[x.shape[-1]]


def refusals(world):
    def refused(words, module, data=None, precision="32-true", **options):
        data = regression() if data is None else data
        with pytest.raises(ValueError, match=words) as raised:
            fitted(world, module, split(**{"layers": MLP} | options), data, precision=precision)
        assert "\n" not in str(raised.value)

    refused("'net' gives another result", Regressor(partial(Net, Gated)))
    refused("'net' gives another result", Regressor(partial(Net, Normalized)), precision="bf16-mixed")
    refused("'net' gives another result", Regressor(partial(Net, Shifted)), precision="bf16-mixed")
    refused("'net' cannot be compared .*KeyError", Regressor(partial(Net, OnlyReal)))
    refused("'net' fails when it is split", Regressor(partial(Net, partial(nn.LayerNorm, 64))))
    refused("'net' gets other gradients", Regressor(partial(Net, nn.PReLU)))
    refused("each on its own", Regressor(partial(Net, after=Centered)), chunks=2)
    refused("such as its loss", Regressor(partial(Net, after=Mean)), chunks=2)
    refused("has a BatchNorm", Regressor(partial(Net, after=partial(nn.BatchNorm1d, 1))), chunks=2)
    refused("is called on its own", OnItsOwn(Net))
    refused("knows no layers", Regressor(Net), layers=None)
    refused(r"layers has '\*.fc'", Regressor(Net), layers={"*.fc": "colwise"})
    refused("no colwise layer", Regressor(Net), layers={"*.down": "rowwise"})
    refused("is no linear layer", Regressor(Net), layers=MLP | {"*.between": "colwise"})
    refused("different batches", Regressor(Net), DataLoader(regression(seed=world.rank).dataset))
    odd = partial(llama, heads=6, key_heads=3, width=24)
    refused("k_proj' has 3 heads, which 2 ranks cannot share", Task(odd), texts(), layers=None)
    assert error(change(world, odd, split(layers=["*.mlp.*"]))[0], change(world, odd, ddp())[0]) < 2e-5


def test_a_model_that_the_cut_would_change_is_refused(ranks):
    ranks(refusals, 2)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"activations": ErrorFeedback(Int8())}, "error of some tokens to others"),
        ({"node_size": 3}, "must divide the number of ranks, 2"),
        ({"weights": Int8()}, "never gathered"),
        ({"chunks": "auto"}, "chunks"),
        ({"layers": {"a": "columns"}}, "one of the styles"),
        ({"split": None, "tiles": 2}, "need split='tensor'"),
        ({"split": None, "chunks": 2}, "no effect without split"),
    ],
)
def test_options_that_cannot_work_are_refused_before_any_process_starts(options, words):
    with pytest.raises(ValueError, match=words):
        trainer(split(**options))
