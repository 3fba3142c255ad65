"""Agents on an axis against agents as ranks, and each method against its formula."""

from __future__ import annotations

import itertools
import math

import pytest
import torch
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import compress
from lightning_dopt.contrib.binary import reste
from lightning_dopt.contrib.messages import MACTAS, FixedGraph, Handshake, LearnedGraph, Messages, contrastive_loss
from tests.support.agent_messages import (
    AGENTS,
    BATCH,
    CHOICES,
    CODECS,
    WIDTH,
    all_cases,
    assert_equal_forms,
    by_kind,
    learned,
    values,
)

# ---------------------------------------------------------------------- both forms


def test_ranks_equal_the_axis(ranks):
    assert_equal_forms(ranks(all_cases, AGENTS), all_cases())


def refused(world):
    texts = []
    for layer, own in (
        (Messages().eval(), torch.zeros(2 + world.rank, 1, 4)),
        (Messages().eval(), torch.zeros(2, 3, 4)),
        (Messages(), torch.zeros(2, 1, 4)),
        (Messages().eval(), torch.zeros(2, 1, 4, requires_grad=True)),
    ):
        with pytest.raises(ValueError, match="world=") as error:
            layer(own, world=world)
        texts.append(str(error.value))
    return texts


def test_all_ranks_refuse_unequal_batches_and_gradients(ranks):
    for texts in ranks(refused, AGENTS):
        assert all("same shape" in text for text in texts[:2])
        assert all("gradients do not cross" in text for text in texts[2:])


# ---------------------------------------------------------------------- the layer


@pytest.mark.parametrize("choice", CHOICES)
def test_without_a_link_a_sender_changes_nothing(choice):
    layer, features = Messages(compress.Int8(), CHOICES[choice]()).eval(), values()
    first = layer(features, features)
    changed = features.clone()
    changed[:, 0] = math.nan if choice != "all" else 1.0
    second = layer(changed, features)
    same = (first.messages == second.messages).flatten(2).all(-1)
    assert torch.equal(same, first.weights[..., 0] == 0)


@pytest.mark.parametrize("codec", ["fp16", "int4", "int8 in blocks", "ragged blocks", "two signs", "top"])
def test_each_message_is_encoded_alone(codec):
    x, layer = values(), Messages(CODECS[codec])
    received = layer(x).messages
    assert torch.equal(received[:, 1, 0], torch.stack([CODECS[codec].roundtrip(row) for row in x[:, 0]]))
    assert torch.equal(received[:, 1, 1], x[:, 1])
    assert layer.ledger.bytes == BATCH * AGENTS * (AGENTS - 1) * CODECS[codec].payload_bytes((WIDTH,))


def test_gradients_pass_straight_through_the_codec():
    x, layer = values().requires_grad_(), Messages(compress.Sign())
    received = layer(x).messages[:, 1, 0]
    assert torch.equal(received, layer(x.detach()).messages[:, 1, 0])
    assert torch.equal(torch.autograd.grad(received.sum(), x)[0], torch.autograd.grad(x[:, 0].sum(), x)[0])


def test_one_bit_messages_keep_the_values_and_the_derivative_of_reste():
    x = values().requires_grad_()
    received, sent = Messages(compress.Sign())(reste(x)).messages[:, 1, 0], reste(x)[:, 0]
    assert torch.equal(received, sent)
    assert torch.equal(torch.autograd.grad(received.sum(), x)[0], torch.autograd.grad(sent.sum(), x)[0])


def test_a_random_codec_draws_again_in_each_call_and_repeats_an_evaluation():
    layer = Messages(compress.GaussianNoise(1.0))
    assert not torch.equal(layer(values()).messages, layer(values()).messages)
    first = layer.eval()(values()).messages
    assert not torch.equal(first, layer(values()).messages)
    assert torch.equal(first, layer.eval()(values()).messages)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: Messages(compress.ErrorFeedback(compress.Sign())), "without memory"),
        (lambda: Messages()(torch.zeros(3, 4)), "batch, agents, width"),
        (lambda: Messages(choose=FixedGraph(torch.ones(2, 2)))(values()), "for 3 agents"),
        (lambda: Messages(choose=LearnedGraph(4))(values()), "called with 3"),
        (lambda: Messages(choose=Handshake(WIDTH, when=False))(values()[:, :1]), "only one"),
        (lambda: FixedGraph([[0, 1]]), "square"),
        (lambda: LearnedGraph(3, 3), "less than"),
        (lambda: MACTAS(10, 4), "divide"),
        (lambda: contrastive_loss(torch.zeros(2, 1, 1, 4)), "no positives"),
        (lambda: contrastive_loss(torch.zeros(2, 1, 2, 4), agent=2), "2 agents"),
    ],
)
def test_refusals(make, text):
    with pytest.raises(ValueError, match=text):
        make()


# ---------------------------------------------------------------------- the methods


@pytest.mark.parametrize("when", [False, True])
def test_handshake_equals_the_papers_rule(when):
    x, choose = values(), Handshake(WIDTH, 4, 8, when=when, threshold=0.3)
    scores = torch.einsum("bjk,qk,biq->bij", choose.key(x), choose.match.weight, choose.query(x))
    soft = (scores if when else scores - 1e9 * torch.eye(AGENTS)).softmax(-1)
    torch.testing.assert_close(Messages(choose=choose)(x).weights, soft)
    layer = Messages(choose=choose).eval()
    hard = soft * (soft > 0.3) if when else (soft == soft.amax(-1, keepdim=True)).float()
    torch.testing.assert_close(layer(x).weights, hard)
    pairs, links = AGENTS * (AGENTS - 1), int((hard * (1 - torch.eye(AGENTS)) != 0).sum())
    assert 0 < links < BATCH * pairs
    assert by_kind(layer.ledger) == {
        "requests": BATCH * pairs * 16,
        "scores": BATCH * pairs * 4,
        "choices": pairs * 2,
        "messages": links * 4 * WIDTH,
    }


@pytest.mark.slow
def test_a_graph_is_drawn_by_its_softmax_and_exported():
    graph, x = learned(), values()[:1]
    layer, others = Messages(choose=graph), 1 - torch.eye(AGENTS)
    with torch.no_grad():
        mean = sum(layer(x).weights[0] for _ in range(500)) / 500
    torch.testing.assert_close(mean * others, (graph.logits - 1e9 * (1 - others)).softmax(-1), atol=0.07, rtol=0)
    graph.warm_up = True
    assert layer(x).weights.eq(1).all()
    assert torch.equal(layer.eval()(x).messages, Messages(choose=FixedGraph(graph.adjacency()))(x).messages)


@pytest.mark.slow
def test_the_graph_and_its_gate_learn_what_is_planted():
    """Each agent needs the message of the next one, but only if its own first feature is positive."""
    graph = LearnedGraph(4, 1, gate=3)
    layer, optimizer = Messages(choose=graph), torch.optim.Adam(graph.parameters(), 0.1)
    for _ in range(120):
        x = torch.randn(64, 4, 3)
        inbox, needs = layer(x), x[..., 0] > 0
        error = (inbox.messages.sum(2) - x - x.roll(-1, 1)).square().sum(-1)
        optimizer.zero_grad()
        (error * needs + 0.5 * inbox.weights.sum(-1)).mean().backward()
        optimizer.step()
    assert torch.equal(graph.adjacency(), torch.eye(4).roll(1, 1) != 0)
    assert ((layer.eval()(x).weights.sum(-1) == 2) == needs).float().mean() > 0.9


@pytest.mark.parametrize("codec", ["none", "int4"])
def test_mactas_permutes_with_its_agents(codec):
    block, x, order = MACTAS(WIDTH, 2, 2, CODECS[codec]), values(), [2, 0, 1]
    torch.testing.assert_close(block(x[:, order]), block(x)[:, order])
    assert not torch.allclose(block(x[:, :2]), block(x)[:, :2], atol=1e-3)
    torch.testing.assert_close(block(x[:1]), block(x)[:1])
    if codec == "none":
        torch.testing.assert_close(block(x)[0], x[0] + block.layers(x[0]))


def test_the_contrastive_loss_equals_its_formula():
    x = torch.randn(2, 4, 2, 3, dtype=torch.float64, requires_grad=True)
    unit, places = nn.functional.normalize(x, dim=-1), list(itertools.product(range(2), range(4), range(2)))
    terms = []
    for a in places:
        total = sum((unit[a] @ unit[k] / 0.1).exp() for k in places if k != a)
        near = [p for p in places if p != a and p[0] == a[0] and abs(p[1] - a[1]) <= 1]
        terms.append(-sum(((unit[a] @ unit[p] / 0.1).exp() / total).log() for p in near) / len(near))
    expected = sum(terms) / len(terms)
    torch.testing.assert_close(contrastive_loss(x, 1), expected)
    (own,) = torch.autograd.grad(contrastive_loss(x, 1, agent=1), x)
    assert not own[:, :, 0].any()
    torch.testing.assert_close(own[:, :, 1], torch.autograd.grad(expected, x)[0][:, :, 1])


@pytest.mark.slow
def test_the_package_is_reached_from_the_top():
    assert dopt.messages.Messages is Messages
