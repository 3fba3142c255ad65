"""Place experts on ranks by the ways that tokens take from layer to layer (ExFlow)."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.patch import kept_modes
from lightning_dopt.errors import RefusalError

from .layers import arguments, find_experts

_ROUTERS = ("gate", "router")


class Routes:
    """The experts that tokens have chosen. A placement is a matrix of layers by experts with the rank of each.

    Args:
        choices: Shape (layers, tokens, choices of a token); the first choice has the largest weight.
        experts: Their number in a layer.

    Source: Yao et al., "Exploiting Inter-Layer Expert Affinity for Accelerating Mixture-of-Experts Model Inference", arXiv
    2401.08383. There one integer program places all layers, and bounds only the number of experts of a rank.
    """

    def __init__(self, choices: Tensor, experts: int) -> None:
        self.choices, self.experts = choices, experts

    def in_order(self, ranks: int) -> Tensor:
        """Return the placement of ``ShardedStrategy``: consecutive experts on each rank.

        Raises:
            ValueError: the ranks do not divide the experts.
        """
        if self.experts % check_int("Routes", "ranks", ranks, 1):
            raise RefusalError(f"Routes(ranks={ranks}): must divide the number of experts, {self.experts}")
        return (torch.arange(self.experts) // (self.experts // ranks)).repeat(len(self.choices), 1)

    def crossings(self, placement: Tensor) -> float:
        """Return the share of steps from a layer to the next in which a token's first choice is on another rank."""
        ranks = placement.gather(1, self.choices[..., 0])
        return float((ranks[1:] != ranks[:-1]).sum() / max(1, ranks[1:].numel()))

    def load(self, placement: Tensor) -> float:
        """Return the choices of the busiest rank in any layer, as a multiple of an even share."""
        ranks = int(placement.max()) + 1
        return (
            float(torch.zeros(len(placement), ranks).double().scatter_add(1, placement, self._shares()).max()) * ranks
        )

    def place(self, ranks: int, max_load: float = 1.25, starts: int = 8, seed: int = 0) -> Tensor:
        """Return a placement with few :meth:`crossings`, and equally many experts on each rank. Needs scipy.

        From each start, one layer after the other gets its best placement between its neighbors, until none improves. Every
        other start is random; the rest group the first layer's experts by their successors.

        Args:
            ranks: Their number.
            max_load: The largest :meth:`load`. Without a bound, the busiest experts would all go to one rank. A layer that
                cannot keep it gets the smallest one that it can, within 2 %, and a warning.
            starts: Their number.
            seed: Seed of the starts.

        Raises:
            ValueError: the ranks do not divide the experts.
        """
        check_float("Routes.place", "max_load", max_load, 1.0)
        check_int("Routes.place", "starts", starts, 1)
        even, generator = self.in_order(ranks), torch.Generator().manual_seed(seed)
        first = self.choices[..., 0]
        pairs = first[:-1] * self.experts + first[1:]
        affinity = [row.bincount(minlength=self.experts**2).view(self.experts, -1).double() for row in pairs]
        loads, found = self._shares() * ranks, []
        bounds = [_possible_bound(layer, ranks, max_load) for layer in loads]
        if max(bounds) > max_load:
            warnings.warn(
                f"Routes.place(max_load={max_load}): {sum(bound > max_load for bound in bounds)} layer(s) have such busy "
                f"experts that a rank gets a load of up to {max(bounds):.2f}",
                stacklevel=2,
            )
        for k in range(starts):
            order, start = torch.randperm(self.experts, generator=generator), torch.empty_like(even[0])
            start[_grouped(order, affinity[0], ranks) if affinity and k % 2 == 0 else order] = even[0]
            found.append(_improved(start, affinity, loads, bounds))
        return min(found, key=self.crossings)

    def _shares(self) -> Tensor:
        counts = torch.stack([layer.flatten().bincount(minlength=self.experts) for layer in self.choices])
        return counts.double() / counts.sum(1, keepdim=True)


def _improved(start: Tensor, affinity: Sequence[Tensor], loads: Tensor, bounds: Sequence[float]) -> Tensor:
    """Place each layer after the one before it, beginning near ``start``, and then between both neighbors."""
    first = nn.functional.one_hot(start).double()
    placed = first.new_zeros(len(loads), *first.shape)
    improved, sweeps = True, 0
    while improved:
        improved = False
        for layer in range(len(loads)):
            gain = torch.zeros_like(first) if sweeps or layer else first.clone()
            if layer > 0:
                gain += affinity[layer - 1].T @ placed[layer - 1]
            if layer < len(affinity):
                gain += affinity[layer] @ placed[layer + 1]
            best = _assignment(gain, loads[layer], bounds[layer])
            assert best is not None
            if not sweeps or (gain * best).sum() > (gain * placed[layer]).sum():
                placed[layer], improved = best, True
        sweeps += 1
    return placed.argmax(-1)


def _possible_bound(loads: Tensor, ranks: int, bound: float) -> float:
    """Return the bound, or a larger one if no placement of a layer with these loads of its experts keeps it."""
    bound = max(bound, float(loads.max()))
    while _assignment(loads.new_zeros(len(loads), ranks), loads, bound) is None:
        bound *= 1.02
    return bound


def _grouped(order: Tensor, affinity: Tensor, ranks: int) -> Tensor:
    """Return experts in consecutive groups: the first free one of ``order``, and those with the most similar successors."""
    rows, groups = nn.functional.normalize(affinity), []
    for left in range(ranks, 0, -1):
        nearest = order[(rows[order] @ rows[order[0]]).argsort(descending=True, stable=True)]
        groups.append(nearest[: len(order) // left])
        order = order[~torch.isin(order, groups[-1])]
    return torch.cat(groups)


def _assignment(gain: Tensor, loads: Tensor, max_load: float) -> Tensor | None:
    """Return the matrix of experts by ranks, with one 1 in a row, that has the largest gain within the bounds, if any."""
    from scipy.optimize import Bounds, LinearConstraint, milp

    experts, ranks = gain.shape
    by_rank = torch.eye(ranks, dtype=torch.float64)
    constraints = [
        LinearConstraint(torch.eye(experts).repeat_interleave(ranks, 1).numpy(), 1, 1),
        LinearConstraint(by_rank.repeat(1, experts).numpy(), experts // ranks, experts // ranks),
        LinearConstraint(torch.kron(loads[None], by_rank).numpy(), 0, max_load),
    ]
    options = {"mip_rel_gap": 1e-3}
    result = milp(-gain.flatten().numpy(), integrality=1, bounds=Bounds(0, 1), constraints=constraints, options=options)
    return None if result.x is None else torch.from_numpy(result.x).round().view(experts, ranks)


@contextmanager
def record_routes(model: nn.Module) -> Iterator[Routes]:
    """Record the choices of all calls of a model within the block. They are in the result after it.

    .. code-block:: python

        with torch.no_grad(), record_routes(model) as routes:
            model(tokens)
        reorder_experts(model, routes.place(ranks=4))

    Raises:
        ValueError: the model has no experts, its layers differ in their number, or they have not all seen the same tokens.
    """
    layers = list(find_experts("record_routes", model).values())
    if len({experts.num_experts for experts in layers}) > 1:
        raise RefusalError("record_routes: the layers have different numbers of experts; record a part of the model")
    seen: list[list[Tensor]] = [[] for _ in layers]

    def note(into: list[Tensor], experts: nn.Module, args: Any, kwargs: Any) -> None:
        _, choices, weights = arguments(experts, args, kwargs)
        into.append(choices.gather(1, weights.argsort(dim=1, descending=True, stable=True)).long().cpu())

    routes = Routes(torch.zeros(len(layers), 0, 1, dtype=torch.long), layers[0].num_experts)
    with ExitStack() as hooks:
        for experts, into in zip(layers, seen, strict=True):
            hooks.enter_context(experts.register_forward_pre_hook(partial(note, into), with_kwargs=True))
        yield routes
    counts = {sum(map(len, calls)) for calls in seen}
    if len(counts) > 1 or counts == {0}:
        raise RefusalError(
            f"record_routes: the layers have seen {sorted(counts)} tokens; call the whole model in the block"
        )
    routes.choices = torch.stack([torch.cat(calls) for calls in seen])


@torch.no_grad()
def reorder_experts(model: nn.Module, placement: Tensor) -> None:
    """Renumber experts and the rows of their routers, so that ``ShardedStrategy`` gives each rank those of a placement.

    The model computes the same function afterwards. Call it before training; optimizer states are not reordered.

    Raises:
        ValueError: the placement is of another model, the model is sharded, or a router depends on the order of the experts.
            The model is unchanged then.
    """
    layers = find_experts("reorder_experts", model)
    if any(hasattr(weight, "to_local") for weight in model.parameters()):
        raise RefusalError("reorder_experts: the model is sharded; call it before fit")
    if [len(ranks) for ranks in placement] != [experts.num_experts for experts in layers.values()]:
        raise RefusalError(f"reorder_experts: a placement of shape {tuple(placement.shape)} is of another model")
    with ExitStack() as undo:
        for (name, experts), ranks in zip(layers.items(), placement, strict=True):
            mixture, order = model.get_submodule(name.rpartition(".")[0]), ranks.argsort(stable=True)
            routers = [part for key, part in mixture.named_children() if key in _ROUTERS]
            rows = [t for part in routers for t in (*part.parameters(), *part.buffers()) if t.shape[:1] == order.shape]
            matrix = next((t for t in rows if t.dim() == 2), None)
            if matrix is None:
                raise RefusalError(f"reorder_experts: {name!r} has no router named {' or '.join(_ROUTERS)} next to it")
            before = _probe(mixture, matrix)
            _permute([*experts.parameters(), *rows], order)
            undo.callback(_permute, [*experts.parameters(), *rows], order.argsort())
            errors = (_probe(mixture, matrix) - before).abs().amax(-1)
            # Not the largest error: in low precision a few tokens have tied choices, which the order decides.
            if not errors.quantile(0.75) <= max(1e-4, 8 * torch.finfo(matrix.dtype).eps) * before.abs().max():
                raise RefusalError(
                    f"reorder_experts: the router of {name!r} depends on the order of the experts; leave them"
                )
        undo.pop_all()


def _permute(tensors: Sequence[Tensor], order: Tensor) -> None:
    for tensor in tensors:
        tensor.copy_(tensor[order.to(tensor.device)])


def _probe(mixture: nn.Module, router: Tensor) -> Tensor:
    """Return the outputs of a mixture for fixed random tokens."""
    tokens = torch.randn(1, 64, router.shape[1], generator=torch.Generator().manual_seed(0)).to(router)
    with kept_modes(mixture):
        output = mixture.eval()(tokens)
    first: Tensor = output[0] if isinstance(output, tuple) else output
    return first.float().cpu()
