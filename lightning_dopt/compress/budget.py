"""Choose a ratio, rank or number of bits per tensor: fewest bytes for a given error, or least error for given bytes.

* Over sparse topologies this all-reduce makes all ranks wait for each other once in ``every`` rounds. It is refused with
  ``on_lost_peer="continue"`` or ``patience``.
* If a sync sends several messages per round (gradient buckets, dtypes), each has its own choices. ``Gradients(bucket_mb=0)``
  makes one message.
* ``forecast`` and ``dopt describe`` count the bytes of the first choice. Later choices depend on the training.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Literal

from torch import Tensor

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt.compress.alternatives import alternatives
from lightning_dopt.compress.base import Compressor, Rounds, Shape, Share
from lightning_dopt.compress.dense import Identity
from lightning_dopt.compress.knapsack import allocate
from lightning_dopt.errors import RefusalError


class Budget(Compressor):
    """A compressor with settings that differ between tensors and are chosen again every ``every`` rounds.

    In the last round of each period every rank measures, for each tensor and each choice, the squared error for the message of
    this round. One all-reduce sums these tables, and every rank solves the same problem. The choice applies from the next round
    on. Linear if all choices are. A single tensor (:meth:`encode`) is compressed by ``codec``.

    Args:
        codec: the reference, used until the first choice and always one of the choices.
        choices: compressors to choose from; ``None`` uses coarser and finer settings of ``codec``.
        every: rounds of a period.

    Raises:
        ValueError: ``codec`` or a choice is not a compressor or has a budget itself, there is nothing to choose from, or
            ``every`` is below 1.
    """

    layerwise = True
    adaptive = True
    budgeted = True

    weighs: bool = False
    """Whether the table of errors has a last column, the squared norms of the tensors."""
    falling: bool = False
    """Whether a tensor never gets more bytes than before."""

    def __init__(self, codec: Compressor, choices: Sequence[Compressor] | None = None, every: int = 1000) -> None:
        name = type(self).__name__
        for option, values in (("codec", [codec]), ("choices", choices or [])):
            for value in values:
                if not isinstance(value, Compressor) or value.adaptive:
                    raise RefusalError(
                        f"{name}({option}={value!r}): must be a compressor without a budget; a memory goes around the budget"
                    )
        self.codec = codec
        self.choices = None if choices is None else list(choices)
        self.every = check_int(name, "every", every, 1)
        if choices is not None and not choices:
            raise RefusalError(f"{name}(choices={choices!r}): must name at least one compressor")
        if choices is None and len(self.options) == 1:
            raise RefusalError(f"{name}(codec={codec!r}): has no ratio, rank or levels to vary; set choices=[...]")

    @property
    def options(self) -> list[Compressor]:
        """The compressors to choose from, without duplicates; includes the reference."""
        found = alternatives(self.codec) if self.choices is None else self.choices
        return list(dict.fromkeys(found if self.codec in found else [*found, self.codec]))

    def first(self, sizes: Tensor, share: float) -> list[int]:
        """Choose before anything was measured, by the bytes of each tensor (row) with each option (column).

        ``share`` is the fraction of all elements of a round that are in this message. By default all tensors get ``codec``.

        Raises:
            ValueError: no choice fits the budget.
        """
        return [self.options.index(self.codec)] * len(sizes)

    @abstractmethod
    def choose(self, sizes: Tensor, squared: Tensor, share: float) -> list[int] | None:
        """Choose by measured squared errors, a table like ``sizes``; ``None`` keeps the old choice."""

    def due(self, round_: int) -> bool:
        """Whether errors are measured in this round, counted from 0."""
        return (round_ + 1) % self.every == 0

    def parts_of(self, shapes: Sequence[Shape], choice: Sequence[int]) -> list[Share]:
        """Assign each tensor its compressor; uncompressed tensors are sent together."""
        options = self.options
        each = [options[c].parts([shape])[0][0] for shape, c in zip(shapes, choice, strict=True)]
        dense = [i for i, codec in enumerate(each) if isinstance(codec, Identity)]
        rest: list[Share] = [(codec, [i]) for i, codec in enumerate(each) if not isinstance(codec, Identity)]
        return [(Identity(), dense), *rest] if dense else rest

    @property
    def linear(self) -> bool:  # type: ignore[override]
        """Whether all options are linear."""
        return all(option.linear for option in self.options)

    @property
    def private(self) -> bool:  # type: ignore[override]
        """Whether ``codec`` is private."""
        return self.codec.private

    def payload_bytes(self, shape: Shape) -> int:
        """Length of the message of ``codec``."""
        return self.codec.payload_bytes(shape)

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """Encode with ``codec``."""
        return self.codec.encode(x, seed)

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """Decode with ``codec``."""
        self.codec.decode_add(payload, out, weight, seed)

    def rounds(self, x: Tensor, state: dict[str, Tensor], seed: int, size: int) -> Rounds:
        """Sum with ``codec``."""
        return (yield from self.codec.rounds(x, state, seed, size))

    def contraction(self, shape: Shape) -> float | None:
        """The smallest of the options, ``None`` if one is unknown."""
        known = [option.contraction(shape) for option in self.options]
        found = [delta for delta in known if delta is not None]
        return min(found) if len(found) == len(known) else None

    def variance(self, shape: Shape) -> float | None:
        """The largest of the options, ``None`` if one is biased."""
        known = [option.variance(shape) for option in self.options]
        found = [omega for omega in known if omega is not None]
        return max(found) if len(found) == len(known) else None


class LGreCo(Budget):
    """L-GreCo: the fewest bytes with no more error than ``codec`` on all tensors.

    Minimises the bytes of the message subject to ``sum_l E_l(c_l) <= alpha sum_l E_l(codec)``, where ``E_l(c)`` is the
    error of tensor ``l`` compressed by ``c``, by dynamic programming over 10,000 steps of error. Errors are rounded up, so the
    result may take more bytes than ``codec`` for all tensors; then ``codec`` is used for all. With ``alpha < 1`` and no choice
    that good, the choice does not change.

    The paper's errors are norms, which are summed (``metric="l2"``). With an error memory the squares must be summed, because
    ``||v - C(v)||^2`` is their sum over the tensors: ``metric="l2sq"``. The paper measures the gradient averaged over the last
    steps on one rank; here the signal of the message is measured, memory included, on all ranks.

    Source: Alimohammadi, Markov, Frantar, Alistarh, "L-GreCo: Layerwise-Adaptive Gradient Compression for Efficient and
    Accurate Deep Learning", arXiv 2210.17357.

    Args:
        codec: the uniform setting that defines the error, used until the first choice.
        choices: compressors to choose from; ``None`` uses coarser and finer settings of ``codec``.
        every: rounds between choices; the paper chooses once per epoch.
        alpha: allowed error, relative to that of ``codec`` for all tensors; positive.
        metric: ``"l2"`` adds norms, ``"l2sq"`` their squares.

    Raises:
        ValueError: an argument out of range, or nothing to choose from.
    """

    def __init__(
        self,
        codec: Compressor,
        choices: Sequence[Compressor] | None = None,
        every: int = 1000,
        alpha: float = 1.0,
        metric: Literal["l2", "l2sq"] = "l2",
    ) -> None:
        super().__init__(codec, choices, every)
        self.alpha = check_float("LGreCo", "alpha", alpha, 0.0, open_low=True, open_high=True)
        self.metric = check_choice("LGreCo", "metric", metric, ("l2", "l2sq"))

    def choose(self, sizes: Tensor, squared: Tensor, share: float) -> list[int] | None:
        """See :meth:`Budget.choose`."""
        errors = squared.sqrt() if self.metric == "l2" else squared
        uniform = self.options.index(self.codec)
        limit = self.alpha * float(errors[:, uniform].sum())
        found = allocate(sizes, errors, limit) if limit > 0 else None
        if found is not None and self.alpha >= 1 and _sum(sizes, found) > float(sizes[:, uniform].sum()):
            return [uniform] * len(sizes)
        return found


class KeepEnergy(Budget):
    """Fewest bytes per tensor that keep a fraction of its energy: ``||v - C(v)||^2 <= (1 - share) ||v||^2``.

    The bytes of a tensor never increase (``falling``). A tensor for which no choice keeps the fraction stays with ``codec``.
    With a choice of ranks this is the effective rank of the message, up to the granularity of the choices. It follows the messages
    (memory included) in the last round of a window, with the energies of all ranks summed.

    Args:
        codec: the initial setting, which is also the finest.
        share: fraction of the energy to keep, in (0, 1).
        choices: compressors to choose from; ``None`` uses coarser settings of ``codec``.
        every: rounds of a window.

    Raises:
        ValueError: an argument out of range, or nothing to choose from.

    Source: after Qi et al., "DiLoCoX", arXiv 2506.21263; the paper's own rule is :class:`MeanRank`.
    """

    weighs = True
    falling = True

    def __init__(
        self, codec: Compressor, share: float = 0.9, choices: Sequence[Compressor] | None = None, every: int = 10
    ) -> None:
        super().__init__(codec, choices, every)
        self.share = check_float("KeepEnergy", "share", share, 0.0, 1.0, open_low=True, open_high=True)

    @property
    def options(self) -> list[Compressor]:
        """``codec`` and its coarser settings, or the given choices."""
        found = super().options
        return found if self.choices is not None else found[: found.index(self.codec) + 1]

    def choose(self, sizes: Tensor, squared: Tensor, share: float) -> list[int] | None:
        """See :meth:`Budget.choose`; the last column of ``squared`` is the energy."""
        errors, allowed = squared[:, :-1], (1.0 - self.share) * squared[:, -1:]
        cost = sizes.masked_fill(errors >= allowed, float("inf"))  # a tensor of zeros gives no information
        uniform = self.options.index(self.codec)
        cheapest = cost.argmin(1).tolist()
        return [c if cost[k, c] < float("inf") else uniform for k, c in enumerate(cheapest)]


class ByteBudget(Budget):
    """Least squared error within ``nbytes`` per round.

    Minimises ``sum_l ||v_l - C_l(v_l)||^2`` subject to ``sum_l bytes_l <= nbytes``, by the dynamic programme of
    :class:`LGreCo` with error and bytes exchanged. No message ever exceeds the budget, including those before the first choice:
    they use the finest option that fits for all tensors. A sync that sends several messages in a round (buckets, tensors
    of several dtypes) divides the budget among them by their elements.

    Args:
        codec: the compressor with the settings to choose from.
        nbytes: bytes of one rank's messages in one round, each counted once, regardless of the number of receivers.
        choices: compressors to choose from; ``None`` uses coarser and finer settings of ``codec``.
        every: rounds between choices.

    Raises:
        ValueError: an argument out of range, or nothing to choose from; during training, a budget below the smallest message.
    """

    def __init__(
        self, codec: Compressor, nbytes: int, choices: Sequence[Compressor] | None = None, every: int = 1000
    ) -> None:
        super().__init__(codec, choices, every)
        self.nbytes = check_int("ByteBudget", "nbytes", nbytes, 1)

    def first(self, sizes: Tensor, share: float) -> list[int]:
        """The finest option that fits for all tensors, else the smallest of each tensor."""
        limit = self._limit(share)
        totals = sizes.sum(0)
        fitting = [c for c in range(sizes.shape[1]) if float(totals[c]) <= limit]
        if fitting:
            return [max(fitting, key=lambda c: float(totals[c]))] * len(sizes)
        least = float(sizes.amin(1).sum())
        if least > limit:
            raise RefusalError(
                f"ByteBudget(nbytes={self.nbytes}): the smallest message takes {least:.0f} bytes, but its share is {limit}; "
                "increase nbytes or add coarser choices"
            )
        return sizes.argmin(1).tolist()

    def choose(self, sizes: Tensor, squared: Tensor, share: float) -> list[int] | None:
        """See :meth:`Budget.choose`."""
        found = allocate(squared, sizes, self._limit(share))
        uniform = self.first(sizes, share)
        return uniform if found is None or _sum(squared, found) > _sum(squared, uniform) else found

    def _limit(self, share: float) -> int:
        return int(self.nbytes * share)


def _sum(table: Tensor, choice: Sequence[int]) -> float:
    return sum(float(row[c]) for row, c in zip(table, choice, strict=True))
