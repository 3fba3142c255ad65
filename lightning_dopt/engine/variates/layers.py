"""Choose the parameters that get control variates.

A variate assumes that the difference between the machines' gradients changes slowly. In the hidden layers of a deep network it
does not, and variates there can ruin the model. Li et al. (arXiv 2212.02191) also correct only the last layers.
"""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt.errors import RefusalError
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.sync.what import matches

SHALLOW = 3
"""A network of at most so many linear layers is corrected as a whole."""
CLASSES = range(4, 2049)
"""Class counts at which one round can show different classes. Fewer are too noisy; with more, most are in no batch."""


def corrected(names: Sequence[str], sender: Sender, patterns: Sequence[str] | None) -> list[str]:
    """Return those of the parameters, given in the module's order, that get variates.

    Raises:
        ValueError: the user's patterns match none.
    """
    if patterns is not None:
        chosen = [name for name in names if any(matches(name, pattern) for pattern in patterns)]
        if not chosen:
            raise RefusalError(
                f"BoundedNesterov(corrected={patterns!r}): matches no trained parameter outside of tables"
            )
        return chosen
    weights = _weights(names, sender)
    linear = [name for name in weights if _is_linear(name, sender)]
    if linear == weights and 0 < len(linear) <= SHALLOW:
        return list(names)
    outputs = [name for name in linear if sender.role(name) == "head"]
    if not outputs:
        outputs = [name for name in weights[-1:] if name in linear]
    biases = [name.removesuffix("weight") + "bias" for name in outputs]
    return [name for name in names if name in outputs or name in biases]


def classifier(names: Sequence[str], sender: Sender) -> str | None:
    """Return the weight of the last layer, if that may be a classifier."""
    for name in _weights(names, sender)[-1:]:
        if _is_linear(name, sender) and sender.role(name) != "head" and sender.shapes[name][0] in CLASSES:
            return name
    return None


def _weights(names: Sequence[str], sender: Sender) -> list[str]:
    return [name for name in names if len(sender.shapes[name]) > 1]


def _is_linear(name: str, sender: Sender) -> bool:
    return len(sender.shapes[name]) == 2 and "lora_" not in name  # adapters belong to hidden layers
