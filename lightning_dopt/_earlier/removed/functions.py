"""Functions that were removed."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt.compress import Sign
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer.inner import Inner
from lightning_dopt.outer.shaping import Shaping
from lightning_dopt.plan import Sync
from lightning_dopt.strategies.pipeline.runtime.found import find_family


def kmeans_routes(features: Tensor, routes: int, seed: int = 0, iterations: int = 25) -> Tensor:
    """Clusters of the samples by k-means, as routes for ``partition="routed"``; int64, shape (n_samples,).

    Starts from samples drawn in turn with probabilities in proportion to the squared distance to the nearest one drawn
    (k-means++). Equal arguments give equal routes on every rank of one kind of machine; compute them once and save them
    where machines differ.

    Args:
        features: what tells samples apart, such as the mean embedding of a sequence, shape (n_samples, d).
        routes: number of clusters.
        seed: seed of the start.
        iterations: at most so many passes.

    Raises:
        ValueError: fewer samples than routes, or an argument out of range.

    Source: the first stage of routing in Douillard et al., "DiPaCo", arXiv 2403.10616; Arthur, Vassilvitskii, "k-means++",
    2007.
    """
    check_int("kmeans_routes", "routes", routes, 1)
    check_int("kmeans_routes", "iterations", iterations, 1)
    if features.dim() != 2 or len(features) < routes:
        raise RefusalError(f"kmeans_routes(routes={routes}): needs at least as many rows, not {tuple(features.shape)}")
    points = features.detach().to(torch.float64)
    generator = torch.Generator().manual_seed(seed)
    centres = points[torch.randint(len(points), (1,), generator=generator)]
    for _ in range(1, routes):
        far = torch.cdist(points, centres).square().amin(1)
        weights = far if float(far.sum()) > 0 else torch.ones_like(far)
        centres = torch.cat([centres, points[torch.multinomial(weights, 1, generator=generator)]])
    nearest = torch.cdist(points, centres).argmin(1)
    for _ in range(iterations):
        for k in range(routes):
            if bool((nearest == k).any()):
                centres[k] = points[nearest == k].mean(0)
        moved = torch.cdist(points, centres).argmin(1)
        if torch.equal(moved, nearest):
            break
        nearest = moved
    return nearest


def shapes_of(model: nn.Module) -> tuple[dict[str, tuple[int, ...]], int]:
    """Shapes of a module's trainable parameters, and the number of floating point elements in the buffers it saves."""
    shapes = {name: tuple(p.shape) for name, p in model.named_parameters() if p.requires_grad}
    saved = model.state_dict().keys()  # the strategy averages no others
    return shapes, sum(b.numel() for name, b in model.named_buffers() if name in saved and b.is_floating_point())


def shaping_of(sync: Sync, outer: torch.optim.Optimizer | None, inner: Inner) -> Shaping:
    """The method ``Sync.shaping``: the answer of :meth:`Outer.shaping` for the next message of a sync."""
    shaping = Shaping()
    if sync.outer is not None and outer is not None and sync.signal == "delta":
        signs = isinstance(as_compressor(sync.codec)[0], Sign)
        shaping = sync.outer.shaping(outer, inner, sync.when.period or 1, signs)
    if sync.isotropic:
        return shaping
    return shaping._replace(levelled=0.0)


def try_layout_of_llama(model: nn.Module) -> str:
    """Say why a model of ``transformers`` has no family; nothing if it has one."""
    try:
        find_family(model)
    except RefusalError as error:
        return str(error)
    return ""
