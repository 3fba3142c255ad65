"""Keep embeddings and output layers out of the matrix steps of Dion. A plan knows parameters by their names only."""

from __future__ import annotations

import copy
import glob
from typing import Any

from torch import nn

from lightning_dopt.corrections import MatrixStep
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


def missed_tables(plan: Plan, module: nn.Module) -> tuple[str, ...]:
    """Return the :func:`tables` that would get matrix steps, if a plan takes these on all parameters but some."""
    matrices = _pattern_of_matrices(plan)
    if matrices is None:
        return ()
    return tuple(name for name in tables(module) if matches(name, matrices))


def with_tables(plan: Plan, names: tuple[str, ...]) -> Plan:
    """Return a plan that leaves these parameters to the optimizer, like those that its pattern excepts."""
    matrices = _pattern_of_matrices(plan)
    if matrices is None or not names:
        return plan
    dense = matrices.removeprefix("!")
    wider = "|".join([dense, *map(glob.escape, names)])
    return _with_patterns(plan, {matrices: f"!{wider}", dense: wider})


def _pattern_of_matrices(plan: Plan) -> str | None:
    # Such a plan has two patterns: "!a|b" selects the parameters with matrix steps, and "a|b" all others.
    for step in plan.corrections:
        if isinstance(step, MatrixStep) and step.match.startswith("!"):
            has_others = any(sync.what.match == step.match.removeprefix("!") for sync in plan)
            return step.match if has_others else None
    return None


def _with_patterns(plan: Plan, patterns: dict[str, str]) -> Plan:
    """Return a copy of a plan in which syncs and matrix steps have other patterns."""
    changed = copy.deepcopy(plan)
    components: list[Any] = [sync.what for sync in changed]
    components += [correction for correction in changed.corrections if isinstance(correction, MatrixStep)]
    for component in components:
        component.match = patterns.get(component.match, component.match)
    return changed
