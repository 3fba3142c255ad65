"""Whether a site can keep its anchors on the device that trains."""

from __future__ import annotations

from lightning_dopt._utils.part import Part
from lightning_dopt._utils.tensors import leaves
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine import own_steps

from .layout import Layout


def state_bytes(layout: Layout) -> int:
    """Return the most bytes that a site keeps for the rounds of its parameters."""
    fragments = [fragment for fragment in layout.fragments if not fragment.buffers]
    total = 0
    for fragment in fragments:
        _, memory = as_compressor(fragment.sync.codec)
        vectors = 1 + (fragment.sync.outer is not None) + (memory is not None)
        total += fragment.numel * (vectors * fragment.dtype.itemsize + own_steps.DTYPE.itemsize)
    # A fragment in flight has a copy of the sent weights, the mean of the changes, and the difference that is merged.
    return total + 3 * max(fragment.numel * fragment.dtype.itemsize for fragment in fragments)


def why_on_host(layout: Layout) -> str:
    """Return why a plan keeps its state on the host of any device; nothing if it need not."""
    for sync in layout.plan:
        # Decompositions amplify the rounding of a device beyond what the records tolerate.
        if sync.outer is not None and not sync.outer.sharded:
            return "the outer step works on whole matrices"
        if _has_custom_part([sync.codec, sync.outer, sync.combine]):
            return "a custom component may need the CPU"
    return ""


def _has_custom_part(values: object) -> bool:
    for part in leaves(values):
        if not isinstance(part, Part):
            continue
        if not type(part).__module__.startswith("lightning_dopt.") or _has_custom_part(part.arguments()):
            return True
    return False
