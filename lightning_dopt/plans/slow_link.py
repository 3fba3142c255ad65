"""The method to take over a slow link: isotropic changes in a few bits, sent in fragments while training continues."""

from __future__ import annotations

from typing import Any, Literal

from lightning_dopt._earlier.options import of_slow_link
from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import DenseBelow, ErrorFeedback, LowRankSign
from lightning_dopt.compress.base import Codec
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import BoundedNesterov, Outer, Pooled, ScaledNesterov
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.streaming_diloco import outer_optimizer
from lightning_dopt.sync.apply import Apply, Blocking, Delay, Lerp, Merge, Rebase, Replace
from lightning_dopt.sync.ladder import BITS, codec_of
from lightning_dopt.sync.schedules import Every
from lightning_dopt.sync.what import Fragment

_FIRST_ROUND = 8
"""The steps of a round with ``sync_every="adaptive"``, until the link is measured."""


@method_options
def slow_link(
    sync_every: int | Literal["adaptive"] = "adaptive",
    *,
    fragments: int | None = None,
    overlap: int | None = None,
    bits: int | None = None,
    codec: OrName[Codec] | None = None,
    within: int = 1,
    outer: Outer | None = None,
    scale_tables: bool = True,
    **earlier: Any,
) -> Plan:
    """The first choice over a slow link: local updates at DDP's learning rate, in rounds that fit the link by themselves.

    Ranks train alone. One fragment of the model after the other leaves as its change, orthogonalized and in a few
    bits, and training continues while it travels. :class:`~lightning_dopt.outer.BoundedNesterov` moves the anchor along the mean.
    Each rank keeps the progress that it has made meanwhile.

    Without options, rounds and bits follow the measured link (:mod:`lightning_dopt.sync.ladder`). Any of ``sync_every``,
    ``fragments``, ``overlap``, ``bits`` and ``codec`` fixes them: the run then does not depend on times.

    The defaults are our best advice, and may improve. With ``outer_lr`` or ``outer_momentum`` (0.7 and 0.5 unless given) the
    rule is that of :func:`streaming_diloco` with ``alpha=0.5``, and the rounds are fixed.

    Args:
        sync_every: Optimizer steps between two sends of one fragment, at least 1. ``"adaptive"`` follows the link, or
            is 8 if another option fixes the rounds.
        fragments: Number of fragments, of about equal size. Rounds that follow the link have 4. In fixed rounds, ``None``
            means 2, or 1 if ``sync_every`` is 1. A model may have fewer tensors than fragments.
        overlap: Optimizer steps that a message may take, below ``sync_every``; ``None`` means three eighths of ``sync_every``,
            rounded down. 0 waits for each message.
        bits: Bits per parameter, 4 or 1; ``None`` means 4.
        codec: Compresses the messages, instead of ``bits``. The noise of one-bit codecs can feed on itself unless error feedback
            decays: ``ErrorFeedback(DRIVE())`` diverged in a simulation with rounds of 16 steps.
        within: Consecutive ranks with fast links between them, such as the devices of one machine. They average gradients in
            every step, and only the rounds use the slow links. With 1 every rank is a separate replica.
        outer: The rule, if not ``BoundedNesterov()``. It has the constants, and overrides for the roles of parameters and the
            kind of the inner optimizer.
        scale_tables: Whether embedding tables get longer steps of Adam, which makes up for the averaging of replicas.
        **earlier: ``outer_lr`` and ``outer_momentum``.

    Raises:
        ValueError: an option out of range.

    Source: Douillard et al., "Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch",
    arXiv 2501.18512, for fragments and overlap; equal singular values are those of :func:`isoloco`, here before the mean.
    """
    assert not isinstance(codec, str)
    fixed = any(option is not None for option in (fragments, overlap, bits, codec))
    if sync_every == "adaptive":
        sync_every = _FIRST_ROUND
    else:
        fixed = True
    check_int("slow_link", "sync_every", sync_every, 1)
    check_int("slow_link", "within", within, 1)
    count, delay = _fragments_and_delay(sync_every, fragments, overlap)
    codec = _codec(bits, codec)

    streaming = of_slow_link(**earlier)
    # Saved configurations of format 4 get a ScaledNesterov, which the two earlier options replace.
    if streaming is not None and not isinstance(outer, ScaledNesterov | None):
        raise RefusalError(f"slow_link(outer={outer!r}): give it without outer_lr and outer_momentum")

    rule: Outer | None = outer or BoundedNesterov()
    pools = isinstance(rule, Pooled)
    if pools and bits == 1:
        codec = ErrorFeedback(DenseBelow(LowRankSign(), size=256), decay=0.5)
    merge: Merge = Replace() if pools else Rebase()
    apply: Apply = Blocking()
    if streaming is not None:
        rule = outer_optimizer("slow_link", *streaming)
        merge = Lerp(0.5)
        apply = Blocking(merge=merge)
    if delay > 0:
        apply = Delay(delay, merge)

    syncs = []
    for index in range(count):
        sync = Sync(
            # The offsets spread the fragments evenly over a round.
            when=Every(sync_every, index * sync_every // count),
            what=Fragment(index, count, "balanced", optional=True) if count > 1 else "parameters",
            signal="delta",
            codec=codec,
            outer=rule,
            apply=apply,
            isotropic=streaming is None and not pools,
        )
        syncs.append(sync)
    return Plan(syncs, fit_link=not fixed and streaming is None, scale_tables=scale_tables).across_machines(within)


def _fragments_and_delay(sync_every: int, fragments: int | None, overlap: int | None) -> tuple[int, int]:
    """Fill in the defaults of the two options, and check them."""
    if fragments is None:
        fragments = min(2, sync_every)
    if overlap is None:
        overlap = 3 * sync_every // 8
    count = check_int("slow_link", "fragments", fragments, 1)
    delay = check_int("slow_link", "overlap", overlap, 0)
    if count > sync_every:
        raise RefusalError(f"slow_link(fragments={count}, sync_every={sync_every}): must be at most sync_every")
    if delay >= sync_every:
        raise RefusalError(f"slow_link(overlap={delay}, sync_every={sync_every}): must be below sync_every")
    return count, delay


def _codec(bits: int | None, codec: Codec | None) -> Codec:
    """Return the codec that one of the two options names, by default that of 4 bits."""
    if bits is not None and codec is not None:
        raise RefusalError(f"slow_link(bits={bits}, codec={codec!r}): give one of them")
    if bits not in (None, *BITS):
        raise RefusalError(f"slow_link(bits={bits!r}): must be 4 or 1; give other codecs as codec=...")
    if codec is not None:
        return codec
    return codec_of(bits or 4)
