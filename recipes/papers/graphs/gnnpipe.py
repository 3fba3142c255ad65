"""``dopt recipes run graphs/gnnpipe``: a deep graph network split by layers, next to one split by nodes.

A split by nodes exchanges the embeddings on its boundary in every layer. GNNPipe gives each rank consecutive layers, and sends
all embeddings once for each cut between ranks. To keep the ranks busy, chunks of the graph follow each other through the stages,
in a new order in each step. A chunk reads stored embeddings for neighbors in chunks that come later; see ``splits.py``.

Source: Chen, Chen and Qian, "GNNPipe: Scaling Deep GNN Training with Pipelined Model Parallelism", arXiv 2308.10087. Reconstructed
from its abstract and summaries, without its hybrid of both splits. The graph of digits stands in for the paper's large graphs.
"""

from __future__ import annotations

import hashlib
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch_geometric.data import Data

from lightning_dopt import ReplicaStrategy
from lightning_dopt.comm import SimulatedWorld, World
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn

from ..._common.processes import on_ranks
from ..digits import CLASSES, PIXELS
from ..experiment import Row, command, fit
from .data import Graphs, counted, digit_graph
from .module import NodeClassifier, accuracy
from .splits import GCNII, Chunk, Stage, step_by_nodes
from .structure import Partition
from .structure import partition as find_parts


class GNNPipe(NodeClassifier):
    """Trains a GCNII on one whole graph, which every rank reads in every step.

    On several ranks it needs ``ReplicaStrategy(evaluate="local")``, without syncs: the module sends all messages itself. Stages
    share their weights for validation, for checkpoints and at the end. Validation is exact, and each rank computes all of it.
    A resumed run computes the stored embeddings again from its weights.

    Every rank holds the whole graph and all weights; activations are divided. Mixed precision is refused. With ``r`` remote
    copies per node, a step sends ``r * layers`` vectors per node if split by nodes, ``2 * (ranks - 1)`` if split by layers, and as
    many gradients. The ledger counts them as ``embeddings`` and ``gradients``, and also has ``start`` and ``weights``.

    Args:
        net: The network.
        lr: Adam's learning rate.
        split: ``"layers"`` is GNNPipe. ``"nodes"`` is the usual, exact split with one part of the graph for each rank.
        chunks: Number of chunks of the graph, in the pipeline. One chunk is exact, but only one rank works at a time.
        partition: How the graph is cut, see :func:`~.structure.partition`.
        store_every: Steps between updates of the stored embeddings.

    Raises:
        ValueError: an argument, a strategy, a precision or a loader that cannot work.
    """

    def __init__(
        self,
        net: GCNII,
        lr: float = 0.01,
        split: Literal["layers", "nodes"] = "layers",
        chunks: int = 4,
        partition: Partition = "spectral",
        store_every: int = 1,
    ) -> None:
        super().__init__(net, lr)
        if split not in ("layers", "nodes"):
            raise RefusalError(f"GNNPipe(split={split!r}): must be 'layers' or 'nodes'")
        if store_every < 1:
            raise RefusalError(f"GNNPipe(store_every={store_every}): must be at least 1")
        self.split, self.chunks, self.partition, self.store_every = split, chunks, partition, store_every
        self.automatic_optimization = False
        self._forget()

    def _forget(self) -> None:
        self._stage: Stage | None = None
        self._graph: Data | None = None
        self._chunks: list[Chunk] = []
        self._own: Tensor | None = None  # this stage's weights, while the other ranks have older ones

    def setup(self, stage: str) -> None:
        """Refuse strategies that would mix the stages, and mixed precision."""
        self._forget()  # a fit that has failed leaves its stage behind
        if stage != "fit":
            return
        strategy = self.trainer.strategy
        suits = type(strategy) is ReplicaStrategy and not list(strategy.plan) and strategy.evaluate == "local"
        if self.trainer.world_size > 1 and not suits:
            raise RefusalError(
                "GNNPipe sends its own messages: use strategy=ReplicaStrategy(evaluate='local'), without syncs"
            )
        if self.trainer.precision not in ("32-true", "64-true"):
            raise RefusalError(f"GNNPipe with precision={self.trainer.precision!r}: use '32-true' or '64-true'")

    def on_train_start(self) -> None:
        """Find this rank's stage."""
        assert isinstance(self.net, GCNII)
        if self.split == "layers":
            self._stage = Stage(self.net, self._world())

    def _world(self) -> World:
        return getattr(self.trainer.strategy, "world", None) or SimulatedWorld.create(1)[0]

    def _prepare(self, graph: Data) -> None:
        """Cut the graph in the first step, as rank 0 does. Later steps must bring the same nodes and edges."""
        if self._graph is not None:
            if graph.num_nodes != self._graph.num_nodes or not torch.equal(graph.edge_index, self._graph.edge_index):
                raise RefusalError(
                    "GNNPipe trains on one whole graph, but the loader has several; give it Graphs(graph)"
                )
            return
        world, strategy = self._world(), self.trainer.strategy
        parts = self.chunks if self.split == "layers" else world.size
        content = (graph.edge_index, graph.x, graph.y, counted(graph, "train_mask"))
        digest = hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for tensor in content)).hexdigest()
        if not strategy.reduce_boolean_decision(strategy.broadcast(digest) == digest, all=True):
            raise RefusalError(
                "GNNPipe trains on one whole graph, but ranks have different ones; give each Graphs(graph)"
            )
        # Eigenvectors may differ between machines.
        owners = strategy.broadcast(find_parts(graph.edge_index, graph.num_nodes, parts, self.partition).tolist())
        self._graph, self._chunks = graph, Chunk.cut(graph, graph.edge_index.new_tensor(owners), parts)

    def training_step(self, graph: Data, batch_idx: int) -> None:
        """Take one step on the whole graph."""
        self._prepare(graph)
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        world = self._world()
        if self._stage is None:
            assert isinstance(self.net, GCNII)
            world.run(step_by_nodes(self.net, world, graph, self._chunks))
        else:
            order = torch.randperm(self.chunks, generator=torch.Generator().manual_seed(self.global_step))
            store = (self.global_step + 1) % self.store_every == 0
            world.run(self._stage.step(graph, [self._chunks[k] for k in order], store))
        optimizer.step()
        if self._stage is not None and world.size > 1:
            self._own = self._stage.weights()

    def _share_weights(self) -> None:
        if self._stage is not None and self._own is not None:
            self.net.load_state_dict(self._world().run(self._stage.gather(self._stage.weights())))
            self._own = None

    def on_validation_start(self) -> None:
        """Fetch the other stages."""
        self._share_weights()

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Save each layer as its stage has it. Meanwhile the module holds the mean over the ranks, which is no trained model."""
        if self._stage is None or self._own is None:
            checkpoint["state_dict"] = {name: value.clone() for name, value in self.state_dict().items()}
        elif getattr(self.trainer.strategy, "interrupted", False):
            rank_zero_warn(
                "GNNPipe: the run has failed, so this checkpoint has the other stages as of the last validation"
            )
        else:
            whole = self._world().run(self._stage.gather(self._own))
            checkpoint["state_dict"] = checkpoint["state_dict"] | {
                f"net.{name}": value for name, value in whole.items()
            }

    def on_train_end(self) -> None:
        """Leave the whole model on every rank."""
        self._share_weights()
        self._forget()


def _measure(
    rank: int, graph: Data, seed: int, runs: list[tuple[int, int, dict[str, Any]]], ranks: int
) -> list[tuple[float, float]]:
    """Return the accuracy and this rank's bytes per step for each run of (layers, steps, options)."""
    found = []
    for layers, steps, options in runs:
        torch.manual_seed(seed)
        module, strategy = GNNPipe(GCNII(PIXELS, CLASSES, layers), **options), ReplicaStrategy(evaluate="local")
        fit(module, Graphs(graph), steps, strategy=strategy, devices=ranks)
        sent = sum(strategy.ledger.entry(label).bytes for label in ("embeddings", "gradients"))
        found.append((accuracy(module, graph), sent / steps))
    return found


def compare(
    seed: int,
    depths: tuple[int, ...] = (4, 32),
    steps: int = 40,
    ranks: int = 2,
    chunks: int = 4,
    rates: tuple[float, float] = (0.01, 0.03),
) -> list[Row]:
    """Classify the graph of digits from 100 labels on real ranks, and count the bytes that all of them send in a step.

    Args:
        seed: Seed of the weights and the labeled nodes.
        depths: Numbers of layers.
        steps: Steps of training. A split by nodes is exact with any partition, so the worse partitions take one step, for their
            bytes.
        ranks: Processes.
        chunks: Number of chunks of the graph, in the pipeline.
        rates: The learning rates of the pipeline, and of the split by nodes.
    """
    methods: dict[str, tuple[int, dict[str, Any]]] = {
        "GNNPipe": (steps, {"chunks": chunks, "lr": rates[0]}),
        "nodes, spectral bisection": (steps, {"split": "nodes", "lr": rates[1]}),
        "nodes, bandwidth ordering": (1, {"split": "nodes", "partition": "bandwidth"}),
        "nodes, at random": (1, {"split": "nodes", "partition": "random"}),
    }
    names = [name for _ in depths for name in methods]
    runs = [(layers, *method) for layers in depths for method in methods.values()]
    by_rank = on_ranks(partial(_measure, graph=digit_graph(seed=seed), seed=seed, runs=runs, ranks=ranks), ranks)
    return [
        {
            "split": name,
            "layers": str(layers),
            "kB per step": sum(sent for _, sent in found) / 1000,
            "% right": found[0][0] if taken == steps else None,
        }
        for name, (layers, taken, _), *found in zip(names, runs, *by_rank, strict=True)
    ]


if __name__ == "__main__":
    command(compare)
