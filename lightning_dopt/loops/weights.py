"""The weights that a loop trains, under names that do not depend on ``torch.compile``."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from lightning_dopt._utils.names import COMPILED, plain_name
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base.optimizers import parameters_of


def uncompiled(module: nn.Module) -> nn.Module:
    """Return the module that was given to ``torch.compile``, or the module itself."""
    return dict(module.named_children()).get(COMPILED, module)


def state_of(owner: Any, left_out: Collection[str] = ()) -> Any:
    """Return ``owner.state_dict()``. That of a module has plain names, and lacks the weights that are left out."""
    if not isinstance(owner, nn.Module):
        return owner.state_dict()
    names = set(map(plain_name, left_out))
    whole = uncompiled(owner).state_dict()
    state = OrderedDict()
    for name, value in whole.items():
        if not _is_within(name, names):
            state[plain_name(name)] = value
    # torch keeps the versions of the layers in an attribute of the dictionary.
    vars(state).update(vars(whole))
    return state


def load_state(owner: Any, state: Any, strict: bool = True) -> None:
    """Load the result of :func:`state_of`, whether or not a module is compiled now, and was then."""
    if not isinstance(owner, nn.Module):
        owner.load_state_dict(state)
        return
    module = uncompiled(owner)
    present_names = {plain_name(name): name for name in module.state_dict()}
    renamed = OrderedDict()
    for name, value in state.items():
        renamed[present_names.get(plain_name(name), name)] = value
    vars(renamed).update(getattr(state, "__dict__", {}))
    module.load_state_dict(renamed, strict=strict)


def _is_within(name: str, names: Collection[str]) -> bool:
    """Return whether an entry is one of the weights, or lies below one, as the scales of a quantized weight do."""
    parts = plain_name(name).split(".")
    return any(".".join(parts[:length]) in names for length in range(1, len(parts) + 1))


class TrainedWeights:
    """A model, and the parameters that its optimizers train besides, such as those of a loss.

    Args:
        model: The user's model.
        optimizers: Its optimizers.

    Raises:
        ValueError: the optimizers seem to belong to another model.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self.model = uncompiled(model)
        optimized = {id(parameter): parameter for each in optimizers for parameter in parameters_of(each)}
        in_model = set(map(id, self.model.parameters()))
        self.others = [parameter for key, parameter in optimized.items() if key not in in_model]
        self.module = self.model
        """A module with all weights, for the plan."""
        if not self.others:
            return
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad and id(parameter) not in optimized:
                raise RefusalError(
                    f"attach: an optimizer has parameters that the model lacks, and none has the model's {name!r}; make the "
                    "optimizer when the model is complete, or freeze the weights that it should not train"
                )
        if not all(isinstance(each, nn.Parameter) for each in self.others):
            raise RefusalError("attach: an optimizer trains a plain tensor outside the model; make it an nn.Parameter")
        self.module = nn.ModuleDict({"model": self.model, "others": nn.ParameterList(self.others)})

    def refuse_strangers(self, identities: set[int]) -> None:
        """Refuse weights that an optimizer has got during the run, unless the model has them.

        Raises:
            ValueError: there is one, which the replicas would train apart.
        """
        if identities and identities.difference(map(id, self.module.parameters())):
            raise RefusalError(
                "attach: an optimizer has got a parameter that the model lacks; add it to the model, or to the optimizer "
                "before attach"
            )

    def state_dict(self, left_out: Collection[str]) -> dict[str, Any]:
        """Return views of the weights. ``"state_dict"`` fits the user's model."""
        state = {"state_dict": dict(state_of(self.model, left_out))}
        return state | self.state_of_others()

    def state_of_others(self) -> dict[str, Any]:
        """Return views of the parameters outside the model, if there are any."""
        if not self.others:
            return {}
        return {"other_parameters": [each.detach() for each in self.others]}

    def load_state_dict(self, state: Mapping[str, Any], strict: bool) -> None:
        """Load the result of :meth:`state_dict`."""
        self.load_others(state)
        load_state(self.model, state["state_dict"], strict)

    def load_others(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_of_others`.

        Raises:
            ValueError: the state has another number of them.
        """
        saved = state.get("other_parameters", [])
        if len(saved) != len(self.others):
            raise RefusalError(
                f"attach: the checkpoint has {len(saved)} parameters outside the model, and the optimizers have "
                f"{len(self.others)}; resume with the same model and loss"
            )
        for parameter, values in zip(self.others, saved, strict=True):
            parameter.detach().copy_(values)
