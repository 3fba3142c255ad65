"""Compress messages: compressors, error memories around them, and a registry of both by name.

A codec packs a tensor into bytes. It is a **compressor**, such as ``Int8()``, or an error-feedback **memory** around one, such
as ``ErrorFeedback(TopK(0.01))``.

Choose a compressor
-------------------

Bytes per parameter are for long vectors. Uncompressed float32 has 4.

| take | bytes per parameter | when | not when |
|---|---|---|---|
| ``BF16``, ``FP16`` | 2 | half of the bytes is enough | |
| ``Int8`` | 1.016 | first choice; with ``ErrorFeedback`` as good as exact | magnitudes in a block differ much: ``FP8`` |
| ``Int4``, ``E3M0`` | 0.53 | changes over many steps (DiLoCo); gradients with a memory | |
| ``QSGD``, ``TernGrad``, ``Natural`` | 0.22 to 1 | methods that need unbiased messages (DIANA, MASHA, SCALLION); many ranks | few ranks: a memory is better |
| ``Sign`` | 0.126 | majority votes; one bit with ``ErrorFeedback``, or two with ``bits=2`` | |
| ``DRIVE`` | 0.129 | one bit for gradients without a memory (``plans.drive``), or for the steps of Adam (``efficient_adam``): signs after a random rotation, scaled so that nothing is delayed | magnitudes in a block differ much: all elements get the same noise |
| ``TopK``, ``BlockTopK`` | 0.07 to 0.08, 0.055 at 1 % | few ranks or sparse topologies, with ``ErrorFeedback``, ``DGC`` or ``EF21``; large models: ``BlockTopK``, with shorter indices | many ranks over the complete graph, unless in two phases |
| ``LowRank`` | ``4 r (1/m + 1/n)`` | matrices, any number of ranks | mostly convolutions and vectors |
| ``RandK``, ``CountSketch``, ``RandomProjection`` | 4 times the ratio | unbiased and summed by all-reduce; ``RandK`` encodes fastest | accuracy per byte counts: ``LowRank`` |
| ``DCTTopK`` | 0.056 at 1 % | momentum with slow parts spread over a layer (DeMo) | encoding time counts |
| ``Compose(TopK(...), Int8())`` | 0.04 at 1 % | values may be inexact, too | |
| ``FedZip`` | 0.013 at 1 % | few rounds over very slow links | every step: it clusters on the CPU |
| ``Threshold`` | capacity times 7 to 8 | noise below a known size must not be sent | otherwise: ``TopK`` |

``GradientReport`` tries these compressors on your own gradients.

* The docstrings state a compressor's error as ``delta`` (contraction): ``E||C(x) - x||^2 <= (1 - delta) ||x||^2``.
* Others state ``omega`` (variance): ``E C(x) = x`` and ``E||C(x) - x||^2 <= omega ||x||^2``, so the codec is unbiased.
* A codec is *linear* if messages of several ranks can be summed by all-reduce.

* Random numbers come from ``(Plan(seed=...), sync, step)``, never from global generators. ``RandK``, ``RandomShift`` and
  ``LowRank`` draw the same on all ranks; stochastic rounding and ``GaussianNoise`` draw differently.
* A message with a wrong length, a position outside of the tensor or a non-finite scale raises an error and is never applied.
  ``Plan(checksum=True)`` detects all other damage.

Memories
--------

A memory compensates for what a compressor leaves out.

* Start with ``ErrorFeedback``: everything is sent, only later.
* ``EF21`` and ``EControl`` are exact on non-IID data at a constant learning rate. ``EF21`` also works if only some ranks send,
  but it suffers from the noise of small batches.
* ``EControl`` suffers less from that noise, and so does ``EF21(codec, momentum=0.9)``, which keeps one more copy. A good
  ``eta`` for ``EControl`` is a third of the compressor's ``contraction``; ``eta = 1`` diverges.
* ``Difference`` (CHOCO) compresses weights over sparse topologies. ``Rounded``, ``DeepSqueeze`` and ``MoniQua`` need less
  memory.

Compression increases the bias of non-IID data; tracking removes it (``plans.beer``, ``plans.gradient_tracking`` with a codec).

``compressed_ddp`` wraps a lossy compressor in ``ErrorFeedback``, ``gossip`` in ``Difference``, ``robust_tracking`` in
``Direct``. Every ``Plan`` wraps a biased compressor that averages over all ranks in ``ErrorFeedback``, unless the sync names a
``transport``. Elsewhere a compressor that drops more than half of the energy without a memory gives a warning.

``Direct`` and ``Averaged`` are for ``RobustTracking``. With plain gossip their errors stay in the model. Memories are float32
or wider, do not nest, and are in checkpoints. Memories for values keep the mean over the ranks if the topology does.

Use budgets for compressors that need a ratio per tensor, such as ``LowRank``. For ``TopK``, one long vector is better than any
budget (the stored result ``compression/budgets``).

``Difference`` on changing graphs
---------------------------------

With a fixed topology ``Difference`` keeps 2 vectors, whatever the degree. If neighbors change, a rank keeps 2 vectors for every
neighbor it has ever had, made at their first exchange. Bytes do not change. With 8 ranks that is 6 vectors for
``OnePeerExponential()`` and 14 for ``RandomPairs()``. ``forecast`` and ``dopt describe`` count the maximum of the busiest rank.
A topology that never repeats warns with more than 8 ranks. Columns of the matrix must sum to one in every round.

Compiled loops
--------------

On CPUs the most frequent loops run in C, for tensors of 16,384 elements or more and if torch uses one or two threads. The first
large tensor starts the system's C compiler (``cc``) in the background, and the library is cached in
``~/.cache/lightning_dopt/loops``. They are loaded only if no other user can write there. Until they are built, and without a
compiler, tensor operations do the same work.

| ``DOPT_COMPILE`` | implementation |
|---|---|
| not set | loops in C |
| ``0`` | tensor operations only |
| ``1`` | ``torch.compile``, for more compressors and on GPUs; the first use takes a few seconds |

Messages are bit-identical in all three cases, so ranks with and without a compiler can communicate. The stored result
``compressors/speed`` has the speed of each compressor, and the link from which it no longer pays.

Costs of memories
-----------------

A memory keeps so many copies of its tensors on a rank:

| copies | memories |
|---|---|
| 0 | ``Rounded``, ``MoniQua``, ``Direct`` |
| 1 | ``ErrorFeedback``, ``DecoupledMomentum``, ``DeepSqueeze`` |
| 2 | ``EF21``, ``DGC``, ``DIANA``, ``Averaged``, and ``Difference`` on a fixed topology |
| 3 | ``GMF``, ``EControl`` |

In short runs at DDP's learning rate, very sparse messages and plain signs fall behind (the stored results ``compression/text``
and ``compression/pictures``). They need more steps, a warm-up, or SGD with momentum (``plans.dgc``).

Custom codecs
-------------

The base classes are ``Codec``, ``Compressor``, ``Memory`` and ``Budget``; ``as_compressor(codec)`` splits a codec into
compressor and memory. A compressor has ``encode`` and ``decode``. A memory also has ``scale``, the factor on its messages, and
``received``, which takes in the combined result.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.compress._wire import FlatCompressor, as_bytes, section
from lightning_dopt.compress.adaptive import Adaptive
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.budget import Budget, ByteBudget, KeepEnergy, LGreCo
from lightning_dopt.compress.compose import Compose
from lightning_dopt.compress.dense import BF16, FP16, Identity
from lightning_dopt.compress.dense_below import DenseBelow
from lightning_dopt.compress.drive import DRIVE
from lightning_dopt.compress.factors import Factors
from lightning_dopt.compress.fedzip import FedZip
from lightning_dopt.compress.floats import E3M0, FP8, Natural
from lightning_dopt.compress.levels import QSGD, TernGrad
from lightning_dopt.compress.low_rank_sign import LowRankSign
from lightning_dopt.compress.lowrank import LowRank
from lightning_dopt.compress.mean_rank import MeanRank
from lightning_dopt.compress.memory import (
    DGC,
    DIANA,
    EF21,
    GMF,
    Averaged,
    DecoupledMomentum,
    DeepSqueeze,
    Difference,
    Direct,
    EControl,
    ErrorFeedback,
    Memory,
    MoniQua,
    Rounded,
    as_compressor,
)
from lightning_dopt.compress.noise import GaussianNoise
from lightning_dopt.compress.phases import Phases
from lightning_dopt.compress.quantize import Int4, Int8
from lightning_dopt.compress.registry import by_name, names
from lightning_dopt.compress.rows import GrassRows
from lightning_dopt.compress.shift import RandomShift
from lightning_dopt.compress.sign import Sign
from lightning_dopt.compress.sketch import CountSketch, RandomProjection
from lightning_dopt.compress.sparse import RandK, TopK
from lightning_dopt.compress.sparse_blocks import BlockTopK, Threshold
from lightning_dopt.compress.transform import DCTTopK

__all__ = [
    "BF16",
    "DGC",
    "DIANA",
    "DRIVE",
    "E3M0",
    "EF21",
    "FP8",
    "FP16",
    "GMF",
    "QSGD",
    "Adaptive",
    "Averaged",
    "BlockTopK",
    "Budget",
    "ByteBudget",
    "Codec",
    "Compose",
    "Compressor",
    "CountSketch",
    "DCTTopK",
    "DecoupledMomentum",
    "DeepSqueeze",
    "DenseBelow",
    "Difference",
    "Direct",
    "EControl",
    "ErrorFeedback",
    "Factors",
    "FedZip",
    "FlatCompressor",
    "GaussianNoise",
    "GrassRows",
    "Identity",
    "Int4",
    "Int8",
    "KeepEnergy",
    "LGreCo",
    "LowRank",
    "LowRankSign",
    "MeanRank",
    "Memory",
    "MoniQua",
    "Natural",
    "Phases",
    "RandK",
    "RandomProjection",
    "RandomShift",
    "Rounded",
    "Sign",
    "TernGrad",
    "Threshold",
    "TopK",
    "as_bytes",
    "as_compressor",
    "by_name",
    "names",
    "section",
]
