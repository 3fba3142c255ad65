"""What an editor shows is what the classes take."""

import inspect
import re
import sys
from functools import partial

import pytest
from lightning.pytorch import Trainer

import lightning_dopt as dopt
from lightning_dopt.strategies.base.options import options_of

STRATEGIES = [name for name in dopt.strategies.__all__ if name.endswith("Strategy")]


@pytest.mark.parametrize("name", STRATEGIES)
def test_all_options_of_a_strategy_complete(name):
    kind = getattr(dopt.strategies, name)
    shown = set()
    for parameter in inspect.signature(inspect.unwrap(kind.__init__)).parameters.values():
        if parameter.kind is parameter.VAR_KEYWORD:
            keywords = re.fullmatch(r"Unpack\[(\w+)\]", parameter.annotation)[1]
            shown |= getattr(sys.modules[kind.__module__], keywords).__optional_keys__
        elif parameter.kind is not parameter.VAR_POSITIONAL:
            shown.add(parameter.name)
    fixed = {"self", "plan"}
    if not getattr(kind, "_takes_within", True):
        fixed.add("within")
    assert shown - fixed == options_of(kind) - fixed


@pytest.mark.parametrize("name", dopt.callbacks.__all__)
def test_each_callback_has_an_example_that_makes_a_trainer(name):
    example = re.search(r"code-block:: python\s+(.*)", getattr(dopt.callbacks, name).__doc__)[1]
    assert f"{name}(" in example
    names = (
        vars(dopt) | vars(dopt.callbacks) | {"Trainer": partial(Trainer, accelerator="cpu", devices=4, logger=False)}
    )
    assert isinstance(eval(example, names), Trainer)
