"""Keep embeddings and output layers out of the matrix steps of Dion. A plan knows parameters by their names only."""

from __future__ import annotations

import copy
import glob
from typing import Any

from torch import nn

from lightning_dopt._earlier.defaults import is_text_of
from lightning_dopt.corrections import MatrixStep
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.plan import Plan
from lightning_dopt.sync.what import matches


def tables(module: nn.Module) -> list[str]:
    """Return the names of the trainable matrices with a row for each token: embeddings and the output layer.

    The output layer is the one that a model of transformers declares, or the last linear layer if it has a row for each row of
    an embedding.

    These names become part of the stored plan. :func:`~lightning_dopt.outer.roles_of` also counts pruned and parametrized
    weights, so it cannot take this function's place without changing the plans of such models.
    """
    layers = list(module.modules())
    embeddings = [layer for layer in layers if isinstance(layer, nn.Embedding | nn.EmbeddingBag)]
    last = [layer for layer in layers if isinstance(layer, nn.Linear)][-1:]
    outputs = [layer for layer in last if any(layer.out_features == each.num_embeddings for each in embeddings)]
    outputs += [layer.get_output_embeddings() for layer in layers if hasattr(layer, "get_output_embeddings")]  # type: ignore[operator]
    weights = {id(getattr(layer, "weight", None)) for layer in (*embeddings, *outputs)}
    return [name for name, p in module.named_parameters() if id(p) in weights and p.requires_grad]


def with_dense_tables(plan: Plan, module: nn.Module, begun: str | None = None) -> Plan:
    """Return a plan that leaves the module's :func:`tables` to its optimizer, like the parameters that its pattern excepts.

    Args:
        plan: Any plan. It is returned unchanged unless it takes matrix steps on all parameters but some.
        module: The module.
        begun: The text of the plan in the checkpoint of a resumed run, which continues as it began.
    """
    # Such a plan has two patterns: "!a|b" selects the parameters with matrix steps, and "a|b" all others.
    steps = [correction for correction in plan.corrections if isinstance(correction, MatrixStep)]
    matrices = next((step.match for step in steps if step.match.startswith("!")), None)
    if matrices is None:
        return plan
    dense = matrices.removeprefix("!")
    if not any(sync.what.match == dense for sync in plan):
        return plan
    missed = [name for name in tables(module) if matches(name, matrices)]
    if not missed:
        return plan
    if begun is not None and is_text_of(begun, plan):
        rank_zero_warn(
            f"the resumed run continues as it began, with matrix steps for {missed[0]!r}; a new run would leave embeddings and "
            "the output layer to the optimizer"
        )
        return plan
    with_tables = "|".join([dense, *map(glob.escape, missed)])
    return _with_patterns(plan, {matrices: f"!{with_tables}", dense: with_tables})


def _with_patterns(plan: Plan, patterns: dict[str, str]) -> Plan:
    """Return a copy of a plan in which syncs and matrix steps have other patterns."""
    changed = copy.deepcopy(plan)
    components: list[Any] = [sync.what for sync in changed]
    components += [correction for correction in changed.corrections if isinstance(correction, MatrixStep)]
    for component in components:
        component.match = patterns.get(component.match, component.match)
    return changed
