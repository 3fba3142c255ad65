"""The recipes of learned messages against what is planted in their tasks, and against closed forms."""

from __future__ import annotations

import importlib

import numpy as np
import pytest
import torch

from lightning_dopt.comm import SimulatedWorld, lockstep
from recipes.papers.digits import Digits, digits
from recipes.papers.experiment import command, fit
from recipes.papers.messages import cacl, commformer, determinant, games, handshake, mardpg, prototypes, views
from tests.support.full import FULL

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "words", "last"),
    [
        ("handshake", "--steps 1", "attention over all"),
        ("commformer", "--steps 1", "with the gate"),
        ("mactas", "--steps 1", "MACTAS, Int4"),
        ("mactas", "--steps 1 --batch_size 1 --game reference", "MACTAS, Int4"),
        ("cacl", "--steps 1", "contrastive"),
        ("determinant", "--episodes 5", "no communication"),
        ("diffcp", "--steps 1", "regression, vector of another sample"),
        ("prototypes", "--steps 1 --local_steps 1", "stored images"),
        ("mardpg", "--steps 1", "joint optimum"),
    ],
)
def test_commands_print_their_tables(name, words, last, capsys):
    if name == "diffcp" or "reference" in words:
        pytest.importorskip("diffusers" if name == "diffcp" else "mpe2")
    command(importlib.import_module(f"recipes.papers.messages.{name}").compare, words=["--seeds=1", *words.split()])
    table = capsys.readouterr().out
    assert last in table.splitlines()[-2]
    assert "nan" not in table


def test_the_partner_of_a_damaged_view_has_the_whole_picture():
    seen, labels, partner, damaged = views.scenes(*(t[:20] for t in digits()))
    other = seen.gather(1, partner[..., None].expand_as(seen))
    assert torch.equal(labels, labels.gather(1, partner))
    assert torch.equal(damaged, ~damaged.gather(1, partner))
    assert ((seen == other) | (seen == 0))[damaged].all()
    assert (seen.sum(-1) < other.sum(-1))[damaged].all()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["who2com", "when2com"] if FULL else ["when2com"])
def test_a_handshake_finds_the_planted_partner(method):
    module = handshake.Perception(method, width=32)
    fit(module, Digits(32), 150)
    assert module.figures(views.held_out(1))["partner"] > 0.4  # a fifth by chance


@pytest.mark.slow
def test_commformer_finds_the_planted_graph():
    module = commformer.CommFormer()
    fit(module, games.Episodes(128), 150)
    assert module.found() == 5


def test_the_reward_does_not_train_the_messages(monkeypatch):
    monkeypatch.setattr(cacl, "contrastive_loss", lambda *_, **__: 0.0)
    module = cacl.Guessers()
    module.measure([t[:8] for t in digits()])["loss"].backward()
    assert all(p.grad is None for p in module.speakers.parameters())
    assert all(p.grad.any() for p in module.policies.parameters())


def tabular(counts, bonus):
    """Optimistic value iteration with one-hot features, cell by cell."""
    values, following = np.zeros((determinant.HORIZON, len(determinant.REWARDS))), np.zeros(determinant.STATES)
    for step in reversed(range(determinant.HORIZON)):
        for pair, row in enumerate(counts[step]):
            mean = row @ (determinant.REWARDS[pair] + following) / (1 + row.sum())
            values[step, pair] = min(mean + bonus / np.sqrt(1 + row.sum()), determinant.HORIZON - step)
        following = values[step].reshape(determinant.STATES, -1).max(1)
    return values.reshape(determinant.HORIZON, determinant.STATES, -1)


def test_without_a_threshold_agents_are_one_central_learner():
    result = determinant.run(0, agents=3, episodes=40, alpha=0.0, bonus=1.0)
    assert result.uploads == 40
    assert np.array_equal(result.server, sum(result.episodes))
    (last,) = [agent for agent in result.agents if agent.shared.sum() == result.server.sum()]
    np.testing.assert_allclose(last.values, tabular(result.server, 1.0))


def test_the_trigger_is_the_ratio_of_determinants():
    agent = determinant.Agent(np.zeros(0), 0.0)
    agent.shared[2, 0, 0], agent.local[2, 0, 1], agent.local[2, 5, 0] = 3, 2, 1  # (1 + 5) / (1 + 3) times 2
    assert agent.due(1.99)
    assert not agent.due(2.01)
    result = determinant.run(0, agents=3, episodes=60, alpha=3.0, bonus=1.0)
    assert 0 < result.uploads < 60
    assert np.array_equal(result.server + sum(agent.local for agent in result.agents), sum(result.episodes))


@pytest.mark.slow
def test_diffcp_needs_the_vector_of_its_own_sample():
    pytest.importorskip("diffusers")
    from recipes.papers.messages import diffcp

    module = diffcp.DiffCP(width=32, lr=1e-2)
    fit(module, Digits(32), 150)
    right = {row["message"]: row["right, %"] for row in diffcp.table(module, [t[:100] for t in digits("test")])}
    assert right["DiffCP, 8 numbers"] > right["DiffCP, vector of another sample"] + 10


@pytest.mark.parametrize("seed", [0, 1])
def test_merged_prototypes_are_the_means_of_the_pooled_data(seed):
    pixels, labels = (t[:120] for t in digits())
    worlds, known = SimulatedWorld.create(3), torch.zeros(10, 65)
    for shares in torch.randperm(120, generator=torch.Generator().manual_seed(seed)).view(10, 3, 4):
        news = [prototypes.statistics(pixels[own], labels[own]) for own in shares]
        known, *others = lockstep(
            [prototypes.merge(world, known, new) for world, new in zip(worlds, news, strict=True)]
        )
        assert all(torch.equal(known, other) for other in others)
    means = torch.stack([pixels[labels == digit].mean(0) for digit in range(10)])
    torch.testing.assert_close(known[:, :-1] / known[:, -1:], means)
    assert torch.equal(prototypes.logits(pixels, known).argmax(1), torch.cdist(pixels, means).argmin(1))


@pytest.mark.slow
def test_mardpg_ends_between_the_optima_of_the_closed_form():
    customer = mardpg.customers(games.episodes(50_000, 1)[0])
    grid = torch.linspace(0, 1, 51)
    best = sum(mardpg.sales(customer, grid, customer[:, 1:])).amax(1).mean()
    assert float(best) == pytest.approx(mardpg.JOINT, abs=2e-3)
    selfish = sum(mardpg.sales(customer, torch.tensor(1.0), torch.tensor(0.5))).mean()
    assert float(selfish) == pytest.approx(mardpg.SELFISH, abs=3e-3)
    shop = mardpg.Shop()
    fit(shop, games.Episodes(128), 300)
    assert 0.97 < shop.figures(games.episodes(5000, 1))["sales"] < mardpg.JOINT + 5e-3  # selfish with the taste: 0.9
