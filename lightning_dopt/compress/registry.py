"""Registry of compressors and memories by name, for command lines and configuration files."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt._utils import names as _names
from lightning_dopt._utils.checks import did_you_mean, find
from lightning_dopt.compress import memory
from lightning_dopt.compress.adaptive import Adaptive
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.budget import ByteBudget, KeepEnergy, LGreCo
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
from lightning_dopt.compress.noise import GaussianNoise
from lightning_dopt.compress.phases import Phases
from lightning_dopt.compress.quantize import Int4, Int8
from lightning_dopt.compress.rows import GrassRows
from lightning_dopt.compress.shift import RandomShift
from lightning_dopt.compress.sign import Sign
from lightning_dopt.compress.sketch import CountSketch, RandomProjection
from lightning_dopt.compress.sparse import RandK, TopK
from lightning_dopt.compress.sparse_blocks import BlockTopK, Threshold
from lightning_dopt.compress.transform import DCTTopK
from lightning_dopt.errors import RefusalError

_CLASSES: dict[str, type[Codec]] = {
    "identity": Identity,
    "bf16": BF16,
    "fp16": FP16,
    "int8": Int8,
    "int4": Int4,
    "fp8": FP8,
    "e3m0": E3M0,
    "natural": Natural,
    "qsgd": QSGD,
    "tern_grad": TernGrad,
    "random_shift": RandomShift,
    "sign": Sign,
    "drive": DRIVE,
    "low_rank_sign": LowRankSign,
    "top_k": TopK,
    "block_top_k": BlockTopK,
    "threshold": Threshold,
    "rand_k": RandK,
    "count_sketch": CountSketch,
    "random_projection": RandomProjection,
    "low_rank": LowRank,
    "factors": Factors,
    "grass_rows": GrassRows,
    "dct_top_k": DCTTopK,
    "compose": Compose,
    "phases": Phases,
    "adaptive": Adaptive,
    "fed_zip": FedZip,
    "gaussian_noise": GaussianNoise,
    "dense_below": DenseBelow,
    "l_greco": LGreCo,
    "byte_budget": ByteBudget,
    "keep_energy": KeepEnergy,
    "mean_rank": MeanRank,
    "error_feedback": memory.ErrorFeedback,
    "ef21": memory.EF21,
    "econtrol": memory.EControl,
    "dgc": memory.DGC,
    "gmf": memory.GMF,
    "decoupled_momentum": memory.DecoupledMomentum,
    "diana": memory.DIANA,
    "difference": memory.Difference,
    "rounded": memory.Rounded,
    "deep_squeeze": memory.DeepSqueeze,
    "moni_qua": memory.MoniQua,
    "direct": memory.Direct,
    "averaged": memory.Averaged,
}
_names.register(_CLASSES)


def classes() -> dict[str, type[Codec]]:
    """Compressors and memories by their name in snake case; compressors before memories."""
    return dict(_CLASSES)


def names() -> list[str]:
    """The names for :func:`by_name`, in snake case; compressors before memories."""
    return list(_CLASSES)


def by_name(name: str, **arguments: Compressor | float | bool) -> Codec:
    """Create the compressor or memory called ``name``.

    Args:
        name: in snake case (``"top_k"``) or the class name (``"TopK"``), also of a custom codec.
        **arguments: arguments of its constructor, such as ``ratio=0.01``.

    Raises:
        ValueError: an unknown name; the message suggests a similar one, or lists all.
        TypeError: unknown or missing arguments.
    """
    known = _names.known(Codec)
    make: Callable[..., Codec] | None = find(name, known)
    if make is None:
        raise RefusalError(f"by_name(name={name!r}): {did_you_mean(name, known)}")
    return make(**arguments)
