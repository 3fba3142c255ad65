"""Communication graphs with their mixing matrices, and tools to analyze and draw them.

Choose a topology
-----------------

| you want | take |
|---|---|
| few messages and fast agreement | ``OnePeerExponential()``, the default of gossip |
| the exact mean after a few rounds with one neighbor each, any world size | ``BaseGraph()`` |
| random partners, any world size | ``RandomPairs()`` |
| a symmetric matrix (exact diffusion) | ``Ring``, ``Torus``, ``Hypercube``, ``OnePeerHypercube`` |
| a fixed topology (EXTRA, ``Chebyshev``, ``Averaged``, least memory with ``Difference``) | any static one |
| a tree (``RelaySum``) | ``Tree``, ``Chain``, ``Star`` |
| one-way links with unaware receivers | ``Directed(links)`` with ``PushSum`` |
| machines with fast links inside | any of these with ``within="auto"`` |
| each link used with probability ``p`` | ``Thinned(topology, p)`` |
| federated clients, a sample per round | ``Sample(fraction, counts)`` |
| parts of a model shared by some ranks | ``Groups(members)`` |
| models that travel from rank to rank | ``Permute()`` |

Mixing matrix
-------------

A topology is a matrix seen from the receiver: ``x_i <- sum_j W[i, j] x_j``. Each rank computes its own row,
``row(n, rank, step)``. ``summary`` returns a ``TopologySummary`` with degree, messages and spectral gap. On the command line:
``dopt topology torus -n 16 --plot torus.svg``.

Undirected topologies take a ``WeightRule`` as ``weights=``, and directed ones a ``Sharing``. ``UndirectedGraph`` and ``Directed``
explain them.

``Lazy(topology)`` is ``(I + W) / 2`` of any topology: no negative eigenvalues (see ``lambda_min``), and down to half of the
spectral gap.

Custom graphs
-------------

| from | class |
|---|---|
| lists of neighbors, networkx | ``FromAdjacency(links)``, ``FromAdjacency.from_networkx(graph)`` |
| one-way links, networkx | ``Directed(links)``, ``Directed.from_networkx(graph)`` |
| a mixing matrix | ``FromMatrix(entries)`` |
| a file with a matrix | ``FromFile(path)``; ``dopt topology FILE`` shows its properties |
| code | a subclass of ``Topology`` |

A mixing matrix needs rows that sum to one, a positive diagonal, and a path between all ranks. ``check_matrix`` returns a
``MatrixCheck``.

In YAML: ``{class_path: lightning_dopt.topology.FromMatrix, init_args: {entries: [[0.5, 0.5], [0.5, 0.5]]}}``.

``draw(topology, n, "graph.svg")`` writes an image (``.png`` or ``.svg``, one panel per round); it needs matplotlib.

Properties that methods need
----------------------------

A plan checks four properties of its topology before training:

| property | meaning | needed by |
|---|---|---|
| ``row_stochastic(n)`` | rows sum to one: equal replicas stay equal | all but push-sum |
| ``column_stochastic(n)`` | columns sum to one: the sum over the ranks is kept | push-sum; tracking and ``Difference`` over changing topologies |
| ``doubly_stochastic(n)`` | both: mixing ends in the plain mean | |
| ``reversible(n)`` | ``lambda_i W_ij = lambda_j W_ji`` with stationary weights ``lambda`` | exact diffusion, EXTRA, ``Chebyshev``, lost neighbors |

If columns do not sum to one, mixing keeps the mean weighted by ``stationary(n)``; the mean model is this mean
(``Plan.means(n)``).

``step`` in ``row(n, rank, step)`` is the number of the round, from 0. A single round may leave some ranks as far apart as
before, so look at the ``product`` (a ``Product``) of a period. Its ``consensus_rate`` is the worst-case factor on the distance
between replicas.

```python
from lightning_dopt.topology import BaseGraph, Complete, OnePeerExponential, RandomPairs, Switch, product

assert product(BaseGraph(), 25).exact  # nine rounds with one partner each
assert product(OnePeerExponential(peers=2), 9).exact
late = Switch([(900, RandomPairs()), (None, Complete())])  # one exact mean at the end
assert late.neighbors(8, 0, step=900) == [1, 2, 3, 4, 5, 6, 7]
```

``names()`` lists the topologies without required arguments; ``by_name("ring")`` makes one.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.topology.base import Topology
from lightning_dopt.topology.custom import FromAdjacency, FromMatrix
from lightning_dopt.topology.directed import Directed, Sharing
from lightning_dopt.topology.directed_dynamic import CycleThrough, InnerOuter, RandomPull
from lightning_dopt.topology.dynamic import (
    AlternatingRing,
    BipartiteExponential,
    MatchingsOf,
    OnePeerHypercube,
    RandomPairs,
    RoundRobin,
)
from lightning_dopt.topology.equi import DEquiStatic, ODEquiDyn, OUEquiDyn, UEquiStatic
from lightning_dopt.topology.exponential import DirectedRing, Exponential, OnePeerExponential
from lightning_dopt.topology.federated import Groups, Permute, RandomGroups, Sample
from lightning_dopt.topology.finite_time import BaseGraph, HyperHypercube, MoshpitGrid
from lightning_dopt.topology.from_file import FromFile
from lightning_dopt.topology.hierarchical import Hierarchical, Sites
from lightning_dopt.topology.lattice import Grid, Torus
from lightning_dopt.topology.node_weights import NodeRule, NodeWeighted, WeightedMean
from lightning_dopt.topology.plot import draw
from lightning_dopt.topology.random_graphs import ErdosRenyi, RandomRegular, SmallWorld
from lightning_dopt.topology.rates import EdgeRates, optimal_rates, rates
from lightning_dopt.topology.registry import by_name, names
from lightning_dopt.topology.spectrum import (
    MatrixCheck,
    Product,
    TopologySummary,
    check_matrix,
    consensus_rate,
    lambda_min,
    product,
    spectral_gap,
    summary,
)
from lightning_dopt.topology.static import Chain, Complete, Hypercube, Ring, Star, SymmetricExponential, Tree
from lightning_dopt.topology.switch import Switch
from lightning_dopt.topology.thinned import Thinned
from lightning_dopt.topology.weighted_space import WeightedReport, weighted_report
from lightning_dopt.topology.weights import Lazy, UndirectedGraph, WeightRule

__all__ = [  # noqa: RUF022  (grouped: base classes, graphs, wrappers, tools)
    "Topology",
    "UndirectedGraph",
    "WeightRule",
    "Complete",
    "Ring",
    "DirectedRing",
    "Chain",
    "Grid",
    "Torus",
    "Tree",
    "Star",
    "Hypercube",
    "Exponential",
    "SymmetricExponential",
    "ErdosRenyi",
    "RandomRegular",
    "SmallWorld",
    "Sites",
    "Hierarchical",
    "DEquiStatic",
    "UEquiStatic",
    "OnePeerExponential",
    "OnePeerHypercube",
    "HyperHypercube",
    "BaseGraph",
    "MoshpitGrid",
    "RandomGroups",
    "RandomPairs",
    "RoundRobin",
    "AlternatingRing",
    "BipartiteExponential",
    "MatchingsOf",
    "ODEquiDyn",
    "OUEquiDyn",
    "RandomPull",
    "CycleThrough",
    "InnerOuter",
    "Switch",
    "Directed",
    "Sharing",
    "FromAdjacency",
    "FromMatrix",
    "FromFile",
    "Lazy",
    "Thinned",
    "NodeWeighted",
    "NodeRule",
    "WeightedMean",
    "Sample",
    "Groups",
    "Permute",
    "by_name",
    "names",
    "consensus_rate",
    "spectral_gap",
    "lambda_min",
    "check_matrix",
    "product",
    "rates",
    "optimal_rates",
    "EdgeRates",
    "summary",
    "weighted_report",
    "WeightedReport",
    "MatrixCheck",
    "Product",
    "TopologySummary",
    "draw",
]
