"""When buckets of gradients leave, and that this changes no result."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import lightning_dopt as dopt
from lightning_dopt.engine.unreached import unreached

LAYERS, WIDTH = 6, 32
A_LAYER_EACH = dopt.Gradients(bucket_mb=4e-6 * WIDTH**2)
CODECS = {"exact": None, "int4": dopt.ErrorFeedback(dopt.Int4()), "low rank": dopt.ErrorFeedback(dopt.LowRank(2))}


def train(world, codec, watches, used=range(LAYERS), within=1, scales=(None,) * 3, overflow_at=None, lag=0):
    """Return the weights, and for each step the messages between machines that have left before the last layer's backward."""
    torch.manual_seed(0)
    layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    plan = dopt.Plan([dopt.Sync(what=A_LAYER_EACH, codec=CODECS[codec] or dopt.Identity())]).across_machines(within)
    engine = dopt.Engine(plan, dict(layers.named_parameters()), world)
    engine.gradients[0][-1].lag = lag * WIDTH**2
    early = []

    def messages():
        entry = world.ledger.entries.get("gradients")
        return entry.messages if entry else 0

    for step, scale in enumerate(scales):
        layers.zero_grad()
        if watches:
            engine.watch_gradients(scale=scale)
        before = messages()
        x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(10 * step + world.rank))
        x = layers[used[0]](x)
        x.register_hook(lambda _, before=before: early.append(messages() - before))
        if step == overflow_at and world.rank == 1:
            x.register_hook(lambda gradient: gradient * torch.inf)
        for k in used[1:]:
            x = x + layers[k](x)
        (x.square().mean() * (scale or 1)).backward()
        engine.run(engine.on_gradients(scale))
        for k in used:
            weight = layers[k].weight
            assert weight.grad.isfinite().all() == (step != overflow_at)
            if step != overflow_at:
                weight.data -= 0.1 * weight.grad / (scale or 1)
        engine.run(engine.after_step())
    engine.close()
    return nn.utils.parameters_to_vector(layers.parameters()).detach(), early


def early_messages(ranks, codec, *options):
    late, soon = (ranks(train, 4, codec, watches, *options) for watches in (False, True))
    for weights, _ in late + soon:
        assert torch.equal(weights, late[0][0])
    return soon[0][1]


def test_the_first_backward_pass_gives_the_order(ranks):
    assert early_messages(ranks, "exact", range(LAYERS)[::-1]) == [0, 5, 5]


def test_a_bucket_without_gradients_comes_last(ranks):
    assert early_messages(ranks, "exact", range(LAYERS - 1)) == [0, 4, 4]


@pytest.mark.parametrize("codec", ["int4", "low rank"])
def test_a_second_phase_begins_when_the_next_bucket_leaves(ranks, codec):
    assert early_messages(ranks, codec) == [5 + 4] * 3


def test_it_begins_later_if_a_round_trip_takes_as_long_as_three_layers(ranks):
    assert early_messages(ranks, "low rank", range(LAYERS), 1, (None,) * 3, None, 3) == [5 + 2] * 3


@pytest.mark.parametrize("within", [1, 2])
@pytest.mark.parametrize("codec", CODECS)
def test_an_overflow_in_the_last_bucket_leaves_no_trace_of_the_earlier_ones(ranks, codec, within):
    assert min(early_messages(ranks, codec, range(LAYERS), within, (8.0, 8.0, 4.0, 16.0), 1)) >= 4


@pytest.mark.parametrize(("reentrant", "expected"), [(False, {"2.weight"}), (True, None)])
def test_no_parameter_counts_as_unused_where_the_graph_may_hide_one(reentrant, expected):
    layers = nn.ModuleList(nn.Linear(2, 2, bias=False) for _ in range(3))
    loss = checkpoint(layers[1], layers[0](torch.ones(2)), use_reentrant=reentrant).sum()
    assert unreached(loss, dict(layers.named_parameters())) == expected
