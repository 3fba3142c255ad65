"""Registry of low-rank methods by name."""

from __future__ import annotations

from typing import Any

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.cola_sltrain import CoLA, SLTrain
from lightning_dopt.lowrank.crnet import CRNet
from lightning_dopt.lowrank.diagonal import Diagonal
from lightning_dopt.lowrank.grass import Grass
from lightning_dopt.lowrank.lora import LoRA, ReLoRA
from lightning_dopt.lowrank.method import Factored, Method

_CLASSES = (CRNet, Factored, Diagonal, CoLA, SLTrain, LoRA, ReLoRA, Grass)
METHODS: dict[str, type[Method]] = {kind.__name__.lower(): kind for kind in _CLASSES}


def method(method: str | Method) -> Method:
    """Return a method by its name; a :class:`Method` is returned unchanged.

    Raises:
        ValueError: no such name.
    """
    if isinstance(method, Method):
        return method
    check_choice("convert", "method", method, METHODS)
    return METHODS[method]()


def as_data(method: Method) -> dict[str, Any]:
    """Return the class and the arguments of a method as plain data."""
    return {"name": type(method).__name__, "arguments": method.arguments()}


def from_data(data: dict[str, Any]) -> Method:
    """Create the method that :func:`as_data` has described. A custom one must be imported.

    Raises:
        ValueError: no class has that name.
    """
    kinds = [*METHODS.values(), Method]
    for kind in kinds:
        if kind.__name__ == data["name"]:
            return kind(**data["arguments"])
        kinds.extend(kind.__subclasses__())
    raise RefusalError(f"the model was converted with the custom method {data['name']}; import that class first")
