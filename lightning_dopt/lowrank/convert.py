"""Convert a model to a low-rank one, layer by layer and in place."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt._utils.checks import check_choice
from lightning_dopt.checkpoints.format import migrated
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import _private, notes, products, recovery, report
from lightning_dopt.lowrank.choice import Conversion, Request, choose, ranks_of
from lightning_dopt.lowrank.cross_layer import FirstLinear, open_passes_in
from lightning_dopt.lowrank.matrices import Matrix, is_conv1d, joined
from lightning_dopt.lowrank.merging import make_dense
from lightning_dopt.lowrank.method import RECORD, FactoredLinear, Method, replace_layer
from lightning_dopt.lowrank.ranks import Rank, TargetLayer
from lightning_dopt.lowrank.registry import from_data
from lightning_dopt.lowrank.registry import method as named

__all__ = ["Conversion", "apply", "check", "check_init", "conversions", "convert", "convert_as"]


def convert(
    model: nn.Module,
    method: str | Method = "crnet",
    blocks: str = "model.layers",
    targets: Sequence[str] | None = None,
    rank: Rank = None,
    budget: int | float | None = None,
    profile: Literal["uniform", "middle"] = "uniform",
    *,
    init: Literal["random", "svd"] | None = None,
) -> nn.Module:
    """Replace the matrices in the blocks of a model by low-rank layers, in place; call it before creating an optimizer.

    Linear layers get the method's layer. Convolutions, stacked experts and whatever else it cannot serve get plain factors.
    Frozen and tied weights stay as they are. So do the first layer and the head of a network, and layers that would not shrink.

    ``init`` says how the new layers start (LoRA and Grass keep the weights). Random numbers come from
    torch's generator of the device, as for any initialization. A model on the meta device stays there, and needs no ``init``.

    Args:
        model: The model.
        method: A :class:`Method`, or the name of one with its defaults: ``"crnet"``, ``"factored"``,
            ``"diagonal"``, ``"cola"``, ``"sltrain"``, ``"lora"``, ``"relora"``, ``"grass"``.
        blocks: Name of a ``ModuleList`` or ``Sequential``, to convert only that. ``"*"`` means all, and so does the default if the
            model has no list of that name.
        targets: Names of layers within a block, or patterns such as ``"self_attn.*_proj"``; ``None`` means all.
        rank: One rank for all; a float in (0, 1] is a fraction of the smaller dimension of each layer; a list has one rank
            for each low-rank block; a dict maps patterns of layer names to any of these, and the first match counts.
        budget: Instead of ``rank``: number of parameters of the model, or, below 1, their fraction of those of the dense
            model. The largest ranks within the budget are used.
        profile: Distribution of ``budget``: ``"uniform"``, or ``"middle"``: larger ranks in the middle blocks, smaller ones at
            both ends, which the CR-Net paper recommends (the exact shape is ours).
        init: ``"random"`` discards the weights; use it for a new model, and before you load saved factors.
            ``"svd"`` starts each layer as the best approximation of its weight. It needs layers that equal a matrix.
            A warning says if the error is large. The callback ``LowRank`` also looks at data, and keeps much more.

    Returns:
        The model.

    Raises:
        ValueError: an argument out of range, a model in which nothing can be converted, or weights to replace without ``init``.
    """
    request = Request(named(method), blocks, targets, rank, budget, profile)
    check_init(request.method, init)
    chosen = choose(model, request)
    check(model, request.method, chosen, init)
    errors = apply(model, request, chosen, init)
    report.warn_if_far(errors, "the callback LowRank fits the factors to training batches, which loses far less")
    return model


def check(
    model: nn.Module, method: Method, chosen: list[Conversion], init: str | None, kept: Collection[str] = ()
) -> None:
    """Refuse conversions that would discard weights unasked. The layers that are ``kept`` lose nothing."""
    low = [Matrix.at(model, path) for path, rank in ranks_of(chosen).items() if rank]
    if init == "svd" and any(matrix.weight.is_meta for matrix in low):
        raise RefusalError("convert(init='svd'): the weights are on the meta device; load them first")
    if not low:
        user_code.warn_on_first_rank(
            "LowRank: nothing is saved, since no layer between the first and the last would become smaller; lower the rank or "
            "the budget, or name layers with targets="
        )
    # Nothing records whether a tensor was trained, so only the caller knows.
    lost = (each for each in low if each.path not in kept and not each.weight.is_meta and each.weight.any())
    if init is None and not method.keeps_weights and (first := next(lost, None)):
        raise RefusalError(
            f"LowRank: needs init, since it replaces weights such as {first.path}; for a new model pass init='random', which "
            "discards them; approximate trained ones with method='factored', init='svd', or keep them with method='lora'"
        )


def apply(model: nn.Module, request: Request, chosen: list[Conversion], init: str | None) -> list[float]:
    """Make the chosen conversions. Return the relative error of each weight that an SVD has replaced."""
    if not conversions(model):
        _private.before_loading(model, partial(_follow_weights, request, chosen))
    return _install(model, request.method, chosen, by_svd=init == "svd" and not request.method.keeps_weights)


def check_init(method: Method, init: str | None) -> None:
    """Refuse a start that a method cannot have."""
    if init is not None:
        check_choice("convert", "init", init, ("random", "svd"))
    if init == "svd" and not (method.keeps_weights or (method.equals_matrix and method.plain_elsewhere)):
        raise RefusalError(
            f"convert(init='svd'): a layer of {type(method).__name__} is no matrix; use method='factored'"
        )


def conversions(model: nn.Module, prefix: str = "") -> list[Conversion]:
    """Return how the stacks of a model were converted, with a prefix before their names."""
    return [
        vars(stack)[RECORD] | {"blocks": f"{prefix}{name}.".replace("_orig_mod.", "").rstrip(".")}
        for name, stack in model.named_modules()
        if RECORD in vars(stack)
    ]


def convert_as(model: nn.Module, saved: Sequence[Conversion]) -> None:
    """Repeat the conversions that a model lacks, so that saved weights fit. The CPU's random state does not change."""
    done = {each["blocks"] for each in conversions(model)}
    by_method: dict[Method, list[Conversion]] = {}
    for each in saved:
        if each["blocks"] in done:
            continue
        try:
            conversion = migrated("low-rank conversion", each, model)
            for path in ranks_of([conversion]):
                Matrix.at(model, path)
        except AttributeError as error:
            raise RefusalError(f"the model lacks layers that the saved one has converted: {error}") from None
        by_method.setdefault(from_data(each["method"]), []).append(conversion)
    with torch.random.fork_rng(devices=[]):
        for method, listed in by_method.items():
            _install(model, method, listed)


def _install(model: nn.Module, method: Method, chosen: Sequence[Conversion], by_svd: bool = False) -> list[float]:
    """Replace the layers. With ``by_svd``, return the relative error of each new weight."""
    ranks = ranks_of(chosen)
    matrices = {path: Matrix.at(model, path) for path in ranks}
    own = [layer for each in chosen for layer in _own_layers(model, each)]
    dense = {path: matrix.as_rows(matrix.weight) for path, matrix in matrices.items() if by_svd and ranks[path]}
    if own:
        method.install(model, own, [ranks[layer.path] for layer in own])
    for layer in own:
        _finish(model, matrices.pop(layer.path), layer.linear)
    for path, matrix in matrices.items():
        if matrix.is_linear:
            replace_layer(model, path, FactoredLinear(matrix.as_linear(), ranks[path]))
            _finish(model, matrix, matrix.as_linear())
        else:
            products.factor(matrix, ranks[path])
    errors = [_approximate(Matrix.at(model, path), weight) for path, weight in dense.items()]
    for each in chosen:
        _join_blocks(model, method, each | {"init": "svd"} if by_svd else each)
    notes.add_to_save_pretrained(model, conversions)
    return errors


def _own_layers(model: nn.Module, conversion: Conversion) -> list[TargetLayer]:
    """Return the layers of a stack that the method replaces. Blocks are counted from the start of their run."""
    children = [name for name, _ in model.get_submodule(conversion["blocks"]).named_children()]
    index_of = {children[k]: k - first for first, end in conversion["runs"] for k in range(first, end)}
    dense = any(rank == 0 for rank in conversion["layers"].values())
    plain = set(conversion["plain"])
    layers = []
    for relative in conversion["layers"]:
        if relative not in plain:
            child, _, name = relative.partition(".")
            path = joined(conversion["blocks"], relative)
            index = index_of.get(child, 1)
            layers.append(TargetLayer(path, name or child, index, index - dense, Matrix.at(model, path).as_linear()))
    return layers


def _approximate(matrix: Matrix, weight: Tensor) -> float:
    """Give a converted layer the factors that are nearest to a matrix, and return their relative error."""
    matrix.factors.approximate(weight)
    return report.relative_error(matrix.as_rows(matrix.weight), weight)


def _finish(model: nn.Module, matrix: Matrix, linear: nn.Linear) -> None:
    """Give a new layer the mode and the orientation of the one that it has replaced."""
    new: Any = model.get_submodule(matrix.path)
    if new is linear:
        replace_layer(model, matrix.path, matrix.layer)
        return
    new.train(matrix.layer.training)
    if is_conv1d(matrix.layer):
        new.transposed = True
        if isinstance(new, FirstLinear):
            new.weight = matrix.weight


def _join_blocks(model: nn.Module, method: Method, conversion: Conversion) -> None:
    """Let the method wrap each run of blocks, and record the conversion in its stack."""
    stack = model.get_submodule(conversion["blocks"])
    members = list(stack.named_children())
    own = [name for name in conversion["layers"] if name not in conversion["plain"]]
    for first, end in conversion["runs"]:
        run = dict(members[first:end])
        names = [name.partition(".")[2] for name in own if name.partition(".")[0] == members[first][0]]
        for child, block in zip(run, method.stack(list(run.values()), names), strict=True):
            setattr(stack, child, block)
    if method.links_blocks and conversion["runs"]:
        open_passes_in(model, conversion["blocks"])
    setattr(stack, RECORD, conversion)
    notes.accept_advice(stack)
    _private.before_loading(stack, recovery.load_merged)
    if conversion.get("frozen"):
        stack.requires_grad_(False)


def _follow_weights(
    request: Request, chosen: list[Conversion], model: nn.Module, state: dict[str, Any], prefix: str, *_: Any
) -> None:
    """Before a model loads weights that do not fit, give it the layers that the same request had when they were stored."""
    shapes = {name.removeprefix(prefix): getattr(value, "shape", None) for name, value in state.items()}
    own = [(name, weight) for name, weight in model.named_parameters() if not nn.parameter.is_lazy(weight)]
    weights_fit = all(shapes.get(name) == weight.shape for name, weight in own)
    if weights_fit or ranks_of(conversions(model)) != ranks_of(chosen):
        return
    if stored := migrated("low-rank weights", {"shapes": shapes}, (model, request, chosen))["conversions"]:
        make_dense(model)
        convert_as(model, stored)
        user_code.warn_on_first_rank(
            "these weights are from a release that converted other layers, and the model now has those; an optimizer that "
            "exists already lacks them, so create it after loading"
        )
