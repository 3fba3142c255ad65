"""A stage: the part of a model that one rank of a pipeline runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

Unit = tuple[str, nn.Module]
"""A module that is not cut, with its name in the model."""


class Stage(nn.Module):
    """Consecutive modules of a model, shared with the model.

    Input and output are one tensor each. Other tensors that cross a cut are packed together with the main activation.

    Attributes:
        names: The names of its modules in the model.
    """

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__()
        self.names = tuple(names)

    def model_name(self, name: str) -> str:
        """The name in the model of a parameter or buffer of this stage, which holds its part in one attribute."""
        return name.partition(".")[2]

    def finish(self, output: Tensor) -> Any:
        """Convert the output of the last stage to the model's return value."""
        return output


class SequentialStage(Stage):
    """Modules of an ``nn.Sequential``, run one after the other."""

    def __init__(self, units: Sequence[Unit]) -> None:
        super().__init__([name for name, _ in units])
        for number, (_, module) in enumerate(units):
            self.add_module(str(number), module)

    def forward(self, x: Tensor) -> Tensor:
        """Run the modules in order."""
        for number in range(len(self.names)):  # children() leaves out the repeats of a module
            x = self.get_submodule(str(number))(x)
        return x

    def model_name(self, name: str) -> str:
        """Map ``"0.weight"`` to ``"3.weight"`` if the first module of this stage is the model's fourth."""
        number, _, rest = name.partition(".")
        return f"{self.names[int(number)]}.{rest}"


class StageWithHead(Stage):
    """A stage with an auxiliary head, which gives it a loss of its own.

    Args:
        stage: The stage.
        head: Maps its output to what the whole model would return.
    """

    def __init__(self, stage: Stage, head: nn.Module) -> None:
        super().__init__(stage.names)
        self.stage, self.head = stage, head

    def forward(self, x: Tensor) -> Tensor:
        """Run the stage, without the head."""
        return self.stage(x)

    def model_name(self, name: str) -> str:
        """See :class:`Stage`; parameters of the head are not in the model."""
        where, _, rest = name.partition(".")
        return self.stage.model_name(rest) if where == "stage" else name
