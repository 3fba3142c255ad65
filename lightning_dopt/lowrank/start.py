"""Keep through a conversion the factors of a merged model, and the likeness of a network and its teacher or target."""

from __future__ import annotations

import torch
from torch import nn

from lightning_dopt.lowrank import _private, recovery, report
from lightning_dopt.lowrank.choice import Conversion, Request, ranks_of
from lightning_dopt.lowrank.convert import apply
from lightning_dopt.lowrank.matrices import Matrix, joined

_PROBES = 3
"""A stack was not merged if so many of its first layers were not."""


class Start:
    """Looks at a dense model, and extends the chosen conversions to copies of their stacks.

    Args:
        model: The model.
        chosen: The conversions of a request.
        from_scratch: Whether that request discards the weights.
        was_merged: Whether the model is known to have had factors.
    """

    def __init__(self, model: nn.Module, chosen: list[Conversion], from_scratch: bool, was_merged: bool) -> None:
        self._model = model
        self._originals: dict[str, str] = {}
        self.recovered: dict[str, recovery.Recovered] = {}
        self.chosen = {each["blocks"]: each for each in chosen}
        layouts = {path: report.layout(part) for path, part in model.named_modules()}
        is_pretrained = report.look_trained([Matrix.at(model, path) for path in ranks_of(chosen)])
        for each in chosen:
            stack = each["blocks"]
            if stack in self._originals:
                continue
            is_trained = is_pretrained or report.look_trained([Matrix.at(model, path) for path in ranks_of([each])])
            found = self._recover(each, stack, 1.0 if was_merged and from_scratch and is_trained else recovery.EXACT)
            self.recovered |= found
            # The copy of a pretrained network may be a reference, as in distillation, and must keep what it knows.
            may_add = bool(found) or (from_scratch and not is_trained)
            for path, layout in layouts.items():
                is_taken = path in (stack, *self._originals, *self._originals.values())
                if layout == layouts[stack] and not is_taken and (may_add or path in self.chosen):
                    self._follow(each, path, len(found))

    def _recover(self, conversion: Conversion, original: str, limit: float) -> dict[str, recovery.Recovered]:
        found = {}
        for count, name in enumerate(filter(conversion["layers"].get, conversion["layers"]), 1):
            matrix = Matrix.at(self._model, joined(conversion["blocks"], name))
            support = getattr(self.recovered.get(joined(original, name)), "support", None)
            if factors := recovery.recover(matrix.as_rows(matrix.weight), conversion, name, support, limit):
                found[matrix.path] = factors
            if count == _PROBES and not found:
                break
        return found

    def _follow(self, original: Conversion, path: str, merged_layers: int) -> None:
        """Convert a module like a stack if it equals that, or if both were merged: a trained teacher lags behind."""
        stacks = self._model.get_submodule(original["blocks"]), self._model.get_submodule(path)
        own = original | {"blocks": path, "frozen": not any(each.requires_grad for each in stacks[1].parameters())}
        pairs = [[Matrix.at(stack, name) for stack in stacks] for name in own["layers"]]
        taken = ranks_of([each for other, each in self.chosen.items() if other != path])
        if taken.keys() & ranks_of([own]) or any(_private.has_hooks(copy.layer) for _, copy in pairs):
            return
        if all(recovery.is_blank(first.weight) or copy.weight.is_meta for first, copy in pairs):
            return
        if merged_layers:
            found = self._recover(own, original["blocks"], recovery.EXACT)
            if len(found) < merged_layers:
                return
            self.recovered |= found
        elif not all(torch.equal(first.weight, copy.weight.to(first.weight)) for first, copy in pairs):
            return
        self.chosen[path] = own
        self._originals[path] = original["blocks"]

    def convert(self, request: Request, chosen: list[Conversion], init: str) -> list[float]:
        """Make conversions as :func:`~lightning_dopt.lowrank.convert.apply` does, with the start that was found."""
        model = self._model
        dense = {path: set(model.get_submodule(path).state_dict()) for path in self._originals}
        errors = apply(model, request, chosen, init)
        for each in sorted(chosen, key=lambda each: each["blocks"] in self._originals):
            stack = each["blocks"]
            if each["layers"] != self.chosen.get(stack, {}).get("layers"):
                continue  # the weights of an earlier release follow
            if stack in self._originals:
                state = model.get_submodule(self._originals[stack]).state_dict()
                factors = {name: value for name, value in state.items() if name not in dense[stack]}
                model.get_submodule(stack).load_state_dict(factors, strict=False)
            for path in self.recovered.keys() & ranks_of([each]):
                recovery.assign(Matrix.at(model, path).factors, self.recovered[path])
        return [] if self.recovered else errors
