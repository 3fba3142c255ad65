"""``--model.opt``: the optimizers of timm, by its names."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Any

import timm.optim
from torch.optim import Optimizer

from .._common.errors import InputError


def check_name(opt: str) -> None:
    """Refuse a name that timm does not know, and an optimizer that needs a training loop of its own."""
    name = opt.lower().removeprefix("lookahead_")
    known = [str(each) for each in timm.optim.list_optimizers()]
    if name not in known:
        near = get_close_matches(name, known, n=1)
        hint = f"did you mean {near[0]!r}?" if near else "see timm.optim.list_optimizers()"
        raise InputError(f"--model.opt {opt}: timm has no such optimizer; {hint}")
    if timm.optim.get_optimizer_info(name).second_order:
        raise InputError(f"--model.opt {opt}: needs second derivatives, which this recipe does not compute")


def create(opt: str, groups: list[dict[str, Any]], **options: Any) -> Optimizer:
    """Create an optimizer, with further arguments of ``timm.optim.create_optimizer_v2``."""
    try:
        return timm.optim.create_optimizer_v2(groups, opt, **options)
    except (TypeError, ValueError, ImportError, AssertionError) as error:
        raise InputError(f"--model.opt {opt}: {error}") from error
