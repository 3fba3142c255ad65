"""Keep through a conversion the factors of a merged model, and the likeness of a network and its teacher or target."""

from __future__ import annotations

import torch
from torch import nn

from lightning_dopt.lowrank import _private, recovery, report
from lightning_dopt.lowrank.choice import Conversion, Request, ranks_of
from lightning_dopt.lowrank.convert import apply
from lightning_dopt.lowrank.matrices import Matrix, joined

_PROBES = 3
"""A stack was not merged if so many of its first layers were not. A single one may have been edited or still be zero."""


class Start:
    """Looks at a dense model, and extends the chosen conversions to copies of their stacks.

    Args:
        model: The model.
        chosen: The conversions of a request.
        adds_copies: Whether a copy that the request does not name may lose its weights together with its original.

    Attributes:
        chosen: The conversion of each stack, and of each of its copies.
        recovered: The factors that were found, by the path of their layer.
        discarded: The original of each such copy.
    """

    def __init__(self, model: nn.Module, chosen: list[Conversion], adds_copies: bool) -> None:
        self._model = model
        self._originals: dict[str, str] = {}
        """The stack that each copy follows."""
        self.recovered: dict[str, recovery.Recovered] = {}
        self.discarded: dict[str, str] = {}
        self.chosen = {each["blocks"]: each for each in chosen}
        layouts = report.layouts(model)
        for each in chosen:
            stack = each["blocks"]
            if stack in self._originals:
                continue
            taken = {stack, *self._originals, *self._originals.values()}
            alike = [path for path, layout in layouts.items() if layout == layouts[stack] and path not in taken]
            found = self._recover(each, stack)
            self.recovered |= found
            for path in alike:
                if found or adds_copies or path in self.chosen:
                    self._follow(each, path, len(found))

    def _recover(self, conversion: Conversion, original: str) -> dict[str, recovery.Recovered]:
        """Return the factors in the matrices of a stack. A copy tries the support of its ``original`` first."""
        found = {}
        names = [name for name, rank in conversion["layers"].items() if rank]
        for count, name in enumerate(names, 1):
            matrix = Matrix.at(self._model, joined(conversion["blocks"], name))
            support = getattr(self.recovered.get(joined(original, name)), "support", None)
            if factors := recovery.recover(matrix.as_rows(matrix.weight), conversion, name, support):
                found[matrix.path] = factors
            if count == _PROBES and not found:
                break
        return found

    def _follow(self, original: Conversion, path: str, merged_layers: int) -> None:
        """Convert a module like a stack if it equals that, or if both were merged: a trained teacher lags behind."""
        stack = self._model.get_submodule(original["blocks"])
        twin = self._model.get_submodule(path)
        own = original | {"blocks": path, "frozen": not any(each.requires_grad for each in twin.parameters())}
        pairs = [(Matrix.at(stack, name), Matrix.at(twin, name)) for name in own["layers"]]

        of_others = ranks_of([each for other, each in self.chosen.items() if other != path])
        is_taken = bool(of_others.keys() & ranks_of([own]))
        has_hooks = any(_private.has_hooks(copy.layer) for _, copy in pairs)
        is_blank = all(recovery.is_blank(first.weight) or copy.weight.is_meta for first, copy in pairs)
        if is_taken or has_hooks or is_blank:
            return

        if merged_layers:
            found = self._recover(own, original["blocks"])
            if len(found) < merged_layers:
                return
            self.recovered |= found
        elif not all(torch.equal(first.weight, copy.weight.to(first.weight)) for first, copy in pairs):
            return
        elif path not in self.chosen:
            self.discarded[path] = original["blocks"]
        self.chosen[path] = own
        self._originals[path] = original["blocks"]

    def convert(self, request: Request, chosen: list[Conversion], init: str | None) -> list[float]:
        """Make conversions as :func:`~lightning_dopt.lowrank.convert.apply` does, with the start that was found."""
        model = self._model
        dense_names = {path: set(model.get_submodule(path).state_dict()) for path in self._originals}
        errors = apply(model, request, chosen, init)
        # A copy starts from the factors of its original, so it comes after that.
        for each in sorted(chosen, key=lambda each: each["blocks"] in self._originals):
            stack = each["blocks"]
            if each["layers"] != self.chosen.get(stack, {}).get("layers"):
                continue  # stored weights have brought these layers, and fill them
            if stack in self._originals:
                state = model.get_submodule(self._originals[stack]).state_dict()
                factors = {name: value for name, value in state.items() if name not in dense_names[stack]}
                model.get_submodule(stack).load_state_dict(factors, strict=False)
            for path in self.recovered.keys() & ranks_of([each]):
                recovery.assign(Matrix.at(model, path).factors, self.recovered[path])
        return [] if self.recovered else errors
