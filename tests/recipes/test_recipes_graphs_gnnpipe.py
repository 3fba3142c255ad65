"""GNNPipe and the split by nodes against one process: gradients, bytes, and fits on real ranks."""

import copy
from functools import partial

import pytest
import torch

pytest.importorskip("torch_geometric")

from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn.functional import cross_entropy

from lightning_dopt import ReplicaStrategy
from lightning_dopt.comm import SimulatedWorld, lockstep
from recipes.papers.experiment import command, fit
from recipes.papers.graphs import gnnpipe
from recipes.papers.graphs.data import Graphs
from recipes.papers.graphs.gnnpipe import GNNPipe
from recipes.papers.graphs.module import NodeClassifier, normalized
from recipes.papers.graphs.splits import GCNII, Chunk, Stage, step_by_nodes
from tests.support import trainer_tools
from tests.support.graphs import random_graph

NODES, LAYERS, WIDTH = 20, 4, 5
GRAPH = random_graph(NODES, directed=True)
OWNERS = torch.arange(NODES) % 3


def network():
    torch.manual_seed(0)
    return GCNII(3, 4, LAYERS, WIDTH).double()


def loss_of(logits):
    return cross_entropy(logits[GRAPH.train_mask], GRAPH.y[GRAPH.train_mask])


def gradients(loss, net):
    return dict(zip(dict(net.named_parameters()), torch.autograd.grad(loss, list(net.parameters())), strict=True))


def pipeline(ranks):
    return [Stage(network(), world) for world in SimulatedWorld.create(ranks)]


def step(stages, chunks, store=True):
    for stage in stages:
        stage.net.zero_grad()
    loss = lockstep([stage.step(GRAPH, chunks, store) for stage in stages])[-1]
    return loss, {name: p.grad for stage in stages for name, p in stage.parameters(stage.world.rank).items()}


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_one_chunk_equals_one_process(ranks):
    net = network()
    loss = loss_of(net(GRAPH))
    torch.testing.assert_close(step(pipeline(ranks), Chunk.cut(GRAPH, OWNERS * 0, 1)), (loss, gradients(loss, net)))


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_chunks_equal_autograd_with_constant_embeddings_on_edges_from_later_chunks(ranks):
    stages, net, order = pipeline(ranks), network(), [2, 0, 1]
    stored = torch.randn(LAYERS, NODES, WIDTH).double()
    for stage in stages:
        stage.stored = stored[list(stage.layers)]
    edges, weights = normalized(GRAPH)
    turn = torch.tensor(order).argsort()[OWNERS]
    later = turn[edges[0]] > turn[edges[1]]
    edges = torch.stack([edges[0] + NODES * later, edges[1]])
    hidden = first = net.encoder(GRAPH.x)
    for layer, old in zip(net.layers, stored, strict=True):
        hidden = layer(torch.cat([hidden, old]), first.repeat(2, 1), edges, weights)[:NODES].relu()
    loss, chunks = loss_of(net.decoder(hidden)), Chunk.cut(GRAPH, OWNERS, 3)
    expected = (loss, gradients(loss, net))
    for store in (False, True):  # the first step leaves the stored embeddings as they are
        torch.testing.assert_close(step(stages, [chunks[k] for k in order], store), expected)
    sent = sum(stage.world.ledger.bytes for stage in stages) / 2
    assert sent == (ranks - 1) * 2 * 2 * NODES * WIDTH * 8  # two vectors for each node and cut, in both directions


def test_frozen_weights_become_exact_after_one_step_for_each_layer():
    stages, chunks, exact = pipeline(2), Chunk.cut(GRAPH, OWNERS, 3), loss_of(network()(GRAPH))
    torch.testing.assert_close(step(stages, chunks)[0], exact)  # it starts from an exact pass
    for stage in stages:
        stage.stored.zero_()
    errors = [(step(stages, chunks)[0] - exact).abs() for _ in range(LAYERS + 1)]
    assert errors[0] > 1e-4
    assert errors[-1] < 1e-12


def test_the_split_by_nodes_is_exact_and_sends_each_remote_neighbor_once():
    worlds, nets, chunks = SimulatedWorld.create(3), [network() for _ in range(3)], Chunk.cut(GRAPH, OWNERS, 3)
    losses = lockstep([step_by_nodes(net, world, GRAPH, chunks) for net, world in zip(nets, worlds, strict=True)])
    whole = network()
    loss = loss_of(whole(GRAPH))
    torch.testing.assert_close(sum(losses), loss)
    expected = gradients(loss, whole)
    for net in nets:
        torch.testing.assert_close({name: p.grad for name, p in net.named_parameters()}, expected)
    remote = {(j, int(OWNERS[i])) for j, i in GRAPH.edge_index.T.tolist() if OWNERS[j] != OWNERS[i]}
    assert sum(world.ledger.entry("embeddings").bytes for world in worlds) == LAYERS * len(remote) * WIDTH * 8


def _trained(module, steps=4, strategy=None, data=GRAPH, ckpt_path=None, **options):
    strategy = strategy or ReplicaStrategy(evaluate="local")
    options = {"max_steps": steps, "precision": "64-true", "limit_val_batches": 0} | options
    trainer = trainer_tools.trainer(strategy, **options)
    trainer.fit(module, Graphs(data), ckpt_path=ckpt_path)
    return trainer


def _fits(rank, folder):
    found = {}
    variants = {"nodes": {"split": "nodes"}, "one chunk": {"chunks": 1}, "chunks": {"chunks": 3, "store_every": 2}}
    for name, options in variants.items():
        module = GNNPipe(network(), **options)
        saver = ModelCheckpoint(folder / name, "{step}", every_n_train_steps=1, save_top_k=-1)
        trainer = _trained(module, callbacks=[saver], limit_val_batches=1, check_val_every_n_epoch=3)
        trainer.save_checkpoint(folder / name / "end.ckpt")
        found[name] = copy.deepcopy(module.state_dict())
        found[name, "val/loss"] = trainer.callback_metrics.get("val/loss")
    module = GNNPipe(network(), chunks=1)
    _trained(module, ckpt_path=folder / "one chunk" / "step=2.ckpt")
    found["resumed"] = copy.deepcopy(module.state_dict())
    module = NodeClassifier(network())
    _trained(module, strategy="ddp")
    found["ddp"] = copy.deepcopy(module.state_dict())
    for strategy in ("ddp", "diloco", ReplicaStrategy()):
        with pytest.raises(ValueError, match="evaluate='local'"):
            _trained(GNNPipe(network()), strategy=strategy)
    with pytest.raises(ValueError, match="ranks have different ones"):
        _trained(GNNPipe(network()), data=[GRAPH, random_graph(NODES, seed=1)])
    return found


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_real_ranks_equal_one_process_and_save_the_whole_model(tmp_path):
    by_rank = trainer_tools.on_ranks(partial(_fits, folder=tmp_path), timeout=110)
    alone = {steps: GNNPipe(network(), chunks=3, store_every=2) for steps in (2, 3, 4)}
    for steps, module in alone.items():
        fit(module, Graphs(GRAPH), steps, precision="64-true")
    for found in by_rank:
        for name in ("nodes", "one chunk", "resumed"):
            torch.testing.assert_close(found[name], found["ddp"])
        torch.testing.assert_close(found["chunks"], alone[4].state_dict())
        assert found["chunks", "val/loss"] == pytest.approx(cross_entropy(alone[3](GRAPH), GRAPH.y).item())
    for file, steps in {"step=2": 2, "step=3": 3, "step=4": 4, "end": 4}.items():
        saved = torch.load(tmp_path / "chunks" / f"{file}.ckpt", weights_only=True)["state_dict"]
        torch.testing.assert_close(saved, alone[steps].state_dict())


@pytest.mark.filterwarnings("ignore")
def test_what_cannot_work_is_refused():
    with pytest.raises(ValueError, match="each of 5 ranks"):
        pipeline(5)
    with pytest.raises(ValueError, match="loader has several"):
        fit(GNNPipe(network()), Graphs([GRAPH, random_graph(NODES, seed=1)]), 2, precision="64-true")
    with pytest.raises(ValueError, match="precision"):
        fit(GNNPipe(network()), Graphs(GRAPH), 2, precision="bf16-mixed")


@pytest.mark.slow
def test_the_command_prints_its_table(capsys):
    command(gnnpipe.compare, 1, ["--depths", "[2]", "--steps", "1"])
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split()[:3] == ["GNNPipe", "2", f"{1797 * 16 * 4 * 4 / 1000:.0f}"]
    assert len(lines) == 6
