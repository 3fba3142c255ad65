"""The options of Lightning's ``DDPStrategy`` and of torch's DDP, which people bring along when they change the strategy."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from lightning_dopt.errors import RefusalError

NEEDLESS = (
    "find_unused_parameters",
    "static_graph",
    "gradient_as_bucket_view",
    "bucket_cap_mb",
    "bucket_cap_mb_list",
    "batched_grad_copy",
    "check_reduction",
    "skip_all_reduce_unused_params",
    "delay_all_reduce_named_params",
    "param_to_hook_all_reduce",
    "device_ids",
    "output_device",
    "dim",
)
"""These tune DDP's wrapper around the module. They do not change its result, so any value is accepted."""

BUFFERS = ("broadcast_buffers", "forward_sync_buffers")
_HOOK = "hooks belong to DDP's wrapper; compress with a codec, as in CompressedDDPStrategy(codec='fp16') or strategy='powersgd'"
_GROUPS = "the strategy makes its own process groups; remove it"
REFUSED: dict[str, tuple[Any, str]] = {
    **dict.fromkeys(("ddp_comm_hook", "ddp_comm_state", "ddp_comm_wrapper"), (None, _HOOK)),
    "model_averaging_period": (
        None,
        "the plan says when ranks average; use ReplicaStrategy(plans.post_local_sgd(...))",
    ),
    "init_sync": (True, "all ranks must start from equal weights, and equal ones are not sent; remove it"),
    **dict.fromkeys(("process_group", "device_mesh", "process_group_backend"), (None, _GROUPS)),
    "mixed_precision": (None, "belongs to DDP's wrapper; use Trainer(precision='bf16-mixed')"),
    "start_method": ("popen", "this strategy starts each rank as a script; remove it"),
    **dict.fromkeys(BUFFERS, (True, "this strategy has no rank with buffers of its own; remove it")),
}
"""Where a strategy lacks one of these: the value that asks for nothing, and the reason to refuse others."""


def followed(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the given options of DDP that a strategy reads during a fit."""
    return {name: options[name] for name in ("gradient_as_bucket_view", *BUFFERS) if name in options}


def translated(owner: str, known: Collection[str], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return options without those of DDP that a strategy lacks, or with its own in their place.

    Args:
        owner: The name of the strategy.
        known: Its options.
        options: The given ones.

    Raises:
        ValueError: an option asks for something that the strategy does not do.
    """
    kept: dict[str, Any] = {}
    for name, value in options.items():
        is_overruled = name == "broadcast_buffers" and options.get("forward_sync_buffers") is not None  # as in torch
        if is_overruled or (name == "timeout" and value is None):
            continue
        if name in known or name not in (*NEEDLESS, *REFUSED):
            kept[name] = value
        elif name in BUFFERS and value is False and "buffers" in known:
            kept.setdefault("buffers", "local")
        elif name in REFUSED:
            harmless, reason = REFUSED[name]
            if value is not None and value != harmless:
                raise RefusalError(f"{owner}({name}=...): {reason}")
    return kept
