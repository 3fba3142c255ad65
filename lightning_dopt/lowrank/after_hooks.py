"""Complete a checkpoint after the user's hooks, which have seen the factors but may have been written for dense layers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from torch import Tensor, nn

from lightning_dopt.checkpoints.format import FORMAT
from lightning_dopt.lowrank import merged, report
from lightning_dopt.lowrank.forms import State, is_copy
from lightning_dopt.lowrank.merging import low_rank_layers


def complete(model: nn.Module, checkpoint: State, given: State, merges: bool) -> str:
    """Put back the factors that hooks have dropped from a network that they have kept.

    Args:
        model: The converted model.
        checkpoint: As the hooks have left it.
        given: The state dict that they have got.
        merges: Whether the main file will get dense weights.

    Returns:
        The reason for a refusal, if the result would mix two models. The checkpoint then has the ``given`` weights.
    """
    state = checkpoint.get("state_dict")
    if not isinstance(state, dict) or state.keys() == given.keys():
        return ""
    with_new_weight = _parents(name for name in state.keys() - given.keys() if name.endswith("weight"))
    dense = tuple(f"{path}." for path in low_rank_layers(model) if path in with_new_weight)
    dropped = [name for name in _dropped(model, state, given) if not name.startswith(dense)]
    trained = [name for name in dropped if given[name].is_floating_point()]
    weights = [name for name in state if isinstance(given.get(name), Tensor)]
    if trained and not all(is_copy(state[name], given[name]) for name in weights):
        checkpoint["state_dict"] = given
        return (
            f"LowRank: a hook of the checkpoint changes some weights and drops factors, such as {trained[0]}; let it treat all "
            "entries of state_dict() alike. The checkpoint has the module's own weights"
        )
    state.update({name: given[name] for name in dropped})
    if dense and merges:
        _keep_dense(model, checkpoint, given, dense)
    return ""


def _dropped(model: nn.Module, state: State, given: State) -> Iterator[str]:
    """Yield the missing factors of the parts that keep their other weights. A filter by the names of dense layers drops those."""
    factors = report.in_place_of_weights(model)
    kept = _parents(state.keys() & given.keys())
    left_out = _parents(name for name in given.keys() - state.keys() - factors.keys() if name.endswith("weight"))
    known = kept | left_out
    for name in factors:
        if name in given and name not in state and max(_parents([name]) & known, key=len, default=None) in kept:
            yield name


def _parents(names: Iterable[str]) -> set[str]:
    """Return the paths of all modules around some tensors."""
    parts = [name.split(".") for name in names]
    return {".".join(each[:end]) for each in parts for end in range(len(each))}


def _keep_dense(model: nn.Module, checkpoint: State, given: State, layers: tuple[str, ...]) -> None:
    """Leave in a checkpoint the matrices that a hook has written for some layers, and store their factors for a resume."""
    state = checkpoint["state_dict"]
    for name in report.in_place_of_weights(model):
        if name.startswith(layers):
            state.pop(name, None)
    factors = {name: value for name, value in given.items() if name.startswith(layers) and name not in state}
    products = [name for name in state if name.startswith(layers) and name not in given]
    others = merged.merge_checkpoint(model, checkpoint).get(merged.KEY, {})
    checkpoint[merged.KEY] = {
        "format": FORMAT,
        "factors": factors | others.get("factors", {}),
        "products": products + others.get("products", []),
        merged.BY_HOOK: True,
    }
