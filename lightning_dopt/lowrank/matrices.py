"""The weights of a model that are matrices, and so can be factored."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.utils import parametrize

from lightning_dopt.lowrank import _private

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


@dataclass(frozen=True, eq=False)
class Matrix:
    """A parameter that is a matrix, a kernel, or a stack with a matrix for each expert.

    Attributes:
        path: The name of its layer in the model; with the name of the parameter, unless that is ``weight``.
        layer: The module that has it.
        parameter: Its name there.
    """

    path: str
    layer: Any
    parameter: str = "weight"

    @classmethod
    def at(cls, model: nn.Module, path: str) -> Matrix:
        """Return the matrix with a path."""
        parent, _, last = path.rpartition(".")
        owner = model.get_submodule(parent)
        found = getattr(owner, last)
        return cls(path, found) if isinstance(found, nn.Module) else cls(path, owner, last)

    @property
    def weight(self) -> Any:
        """The parameter."""
        return getattr(self.layer, self.parameter)

    @property
    def is_linear(self) -> bool:
        """Whether the layer only multiplies by the matrix and adds a bias, so that another module can take its place."""
        return type(self.layer) is nn.Linear or is_conv1d(self.layer)

    @property
    def shape(self) -> tuple[int, int]:
        """The outputs and inputs of one matrix."""
        shape = self.weight.shape
        if isinstance(self.layer, CONVOLUTIONS):
            return shape[0], shape[1:].numel()
        if is_conv1d(self.layer):
            return shape[1], shape[0]
        return shape[-2], shape[-1]

    @property
    def factors(self) -> Any:
        """After a conversion, the module that has its factors."""
        return getattr(self.layer, f"{self.parameter}_factors", self.layer)

    def as_rows(self, weight: Tensor) -> Tensor:
        """Return a dense weight of this layer with a row for each output."""
        if isinstance(self.layer, CONVOLUTIONS):
            return weight.flatten(1)
        return weight.T if is_conv1d(self.layer) or getattr(self.layer, "transposed", False) else weight

    def size_at(self, rank: int) -> int:
        """Return the elements of its plain factors."""
        outputs, inputs = self.shape
        return int(self.weight.numel() // (outputs * inputs) * rank * (outputs + inputs))

    def as_linear(self) -> nn.Linear:
        """Return the layer as an ``nn.Linear``. Unless it :attr:`is_linear`, that has only the shape."""
        if type(self.layer) is nn.Linear:
            return self.layer
        outputs, inputs = self.shape
        linear = nn.Linear(inputs, outputs, bias=False, device="meta")
        if self.is_linear:
            linear.weight = nn.Parameter(self.weight.detach().T, self.weight.requires_grad)
            linear.bias = self.layer.bias
        return linear


def is_conv1d(layer: nn.Module) -> bool:
    """Return whether a layer is the ``Conv1D`` of transformers, a linear layer that stores the transpose."""
    return type(layer).__name__ == "Conv1D" and type(layer).__module__.startswith("transformers.")


def joined(*names: str) -> str:
    """Return the path of nested modules; the model itself has the empty name."""
    return ".".join(name for name in names if name)


def matrices(model: nn.Module) -> Iterator[Matrix]:
    """Yield the matrices of a model in the order of its modules."""
    for path, layer in model.named_modules():
        own = dict(layer.named_parameters(recurse=False))
        is_whole_kernel = isinstance(layer, CONVOLUTIONS) and layer.groups == 1
        if isinstance(layer, nn.Linear) or is_conv1d(layer) or is_whole_kernel:
            if path and "weight" in own and not nn.parameter.is_lazy(own["weight"]):
                yield Matrix(path, layer)
            continue
        has_experts = "expert" in type(layer).__name__.lower() and not isinstance(layer, CONVOLUTIONS)
        for name, weight in own.items():
            is_projection = isinstance(layer, nn.MultiheadAttention) and name.endswith("proj_weight")
            if is_projection or (has_experts and weight.dim() == 3):
                yield Matrix(path if name == "weight" else joined(path, name), layer, name)


def with_computed_weight(model: nn.Module) -> Iterator[str]:
    """Yield the names of the linear layers and convolutions in which ``weight`` is no parameter."""
    for path, layer in model.named_modules():
        own = dict(layer.named_parameters(recurse=False))
        if isinstance(layer, (nn.Linear, *CONVOLUTIONS)) and "weight" not in own:
            yield path


def obstacles(model: nn.Module) -> dict[int, str]:
    """Return the reason for each matrix of a model that must stay as it is, by the identity of its weight.

    A path would not do, since a layer that blocks share has several.
    """
    uses = Counter(id(weight) for _, weight in model.named_parameters(remove_duplicate=False))
    adapted = tuple(f"{path}." for path, layer in model.named_modules() if hasattr(layer, "adapter_layer_names"))
    uses_peft = bool(adapted) or any(hasattr(layer, "peft_config") for layer in model.modules())  # prompts wrap none
    found = {}
    for matrix in matrices(model):
        weight = matrix.weight
        if not weight.requires_grad:
            remedy = "do without the adapters" if uses_peft else "call lowrank.convert first, and freeze it after that"
            found[id(weight)] = f"is frozen; {remedy}"
        elif matrix.path.startswith(adapted):
            found[id(weight)] = "belongs to peft; use either adapters or a low-rank conversion"
        elif uses[id(weight)] > 1:
            found[id(weight)] = "shares its weight"
        elif type(weight) is not nn.Parameter or not weight.is_floating_point():
            found[id(weight)] = "has no ordinary weight"
        elif parametrize.is_parametrized(matrix.layer) or (matrix.is_linear and _private.has_hooks(matrix.layer)):
            found[id(weight)] = "has hooks or parametrizations, which would be lost"
    return found
