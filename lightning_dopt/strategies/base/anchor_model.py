"""``evaluate="anchor"``: validate and save the model of the last round, which all ranks have anyway."""

from __future__ import annotations

from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan


def has_anchors(plan: Plan) -> bool:
    """Return whether a plan syncs parameters, and only as changes since an anchor that the ranks share."""
    syncs = [sync for sync in plan if sync.what.slot == "parameters"]
    return bool(syncs) and all(sync.signal == "delta" and not sync.when.at_end for sync in syncs)


def check_anchors(owner: str, plan: Plan) -> None:
    """Refuse ``evaluate="anchor"`` for a plan without anchors.

    Raises:
        ValueError: the plan has no anchors.
    """
    if not has_anchors(plan):
        raise RefusalError(
            f"{owner}(evaluate='anchor'): needs a plan that sends changes of the parameters to all ranks, such as slow_link or "
            "diloco; use evaluate='consensus'"
        )
