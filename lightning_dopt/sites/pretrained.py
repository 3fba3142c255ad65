"""Weights that every site can load itself. The store holds only their digests."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.names import plain_name
from lightning_dopt.errors import RefusalError

Lookup = Callable[[str], Tensor | None]
"""Gives the pretrained value of a parameter by its name in the module, if there is one. It may load a model first."""


def nothing(name: str) -> None:
    """The :data:`Lookup` without pretrained weights."""


def reference(values: Tensor, name: str, lookup: Lookup) -> list[str] | None:
    """Return what is stored instead of values that equal the pretrained ones: the type they were rounded to, and a digest."""
    given = lookup(name)
    if given is None or given.shape != values.shape or not (given.is_floating_point() and values.is_floating_point()):
        return None
    values = values.cpu()
    for dtype in (given.dtype, torch.float32, torch.bfloat16, torch.float16):
        if torch.equal(given.to("cpu", dtype).to(values.dtype), values):
            return [str(dtype).removeprefix("torch."), _digest(given.to("cpu", dtype))]
    return None


def resolve(name: str, stored: Sequence[str], lookups: Iterable[Lookup]) -> Tensor:
    """Return the values that a :func:`reference` stands for, from the first lookup that has them.

    Raises:
        ValueError: no lookup has these values.
    """
    dtype_name, digest = stored
    dtype = getattr(torch, dtype_name)
    for lookup in lookups:
        given = lookup(name)
        if given is None:
            continue
        values = given.to("cpu", dtype)
        if _digest(values) == digest:
            return values
    raise _lacking(f"{name!r} is missing or different")


def _lacking(problem: str) -> ValueError:
    return RefusalError(
        f"the run began with pretrained weights, which its store does not hold, and {problem} here; load the same model, "
        "or pass the run's --config to `dopt export`"
    )


def _digest(values: Tensor) -> str:
    return hashlib.sha256(values.detach().contiguous().view(-1).view(torch.uint8).numpy().data).hexdigest()


def from_mapping(load: Callable[[], Mapping[str, Tensor]]) -> Lookup:
    """Return the lookup in weights that are loaded when the first one is asked for."""
    weights = cache(lambda: {plain_name(name): values for name, values in load().items()})
    return lambda name: weights().get(plain_name(name))


def from_transformers(models: Sequence[Mapping[str, Any]], download: bool) -> Lookup:
    """Return the lookup in models of ``transformers``, each with its ``prefix``, ``class``, ``name`` and ``revision``."""

    @cache
    def weights(number: int) -> Mapping[str, Tensor]:
        import transformers

        about = models[number]
        renamed = tuple(map(int, transformers.__version__.split(".")[:2])) >= (4, 56)
        options = {"dtype" if renamed else "torch_dtype": "auto", "local_files_only": not download}
        try:
            # Loading initializes new heads at random, which must not move the generator of training.
            with torch.random.fork_rng(devices=[]):
                kind = getattr(transformers, about["class"])
                return dict(kind.from_pretrained(about["name"], revision=about["revision"], **options).state_dict())
        except (OSError, ValueError, RuntimeError, TypeError, AttributeError) as error:
            if not download:  # such as a model made from its config
                return {}
            raise _lacking(f"{about['name']} cannot be loaded") from error

    def lookup(name: str) -> Tensor | None:
        is_adapter = "lora_" in name or "modules_to_save" in name
        if is_adapter:
            return None
        name = plain_name(name)
        for number, about in enumerate(models):
            prefix = plain_name(about["prefix"])
            if name.startswith(prefix):
                # peft moves the weights of an adapted layer into its `base_layer`.
                original_name = name.removeprefix(prefix).replace(".base_layer.", ".")
                return weights(number).get(original_name)
        return None

    return lookup
