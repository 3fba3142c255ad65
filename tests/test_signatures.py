"""A call with the defaults that its signature shows equals the call without them."""

import ast
import inspect

import pytest
import torch

import lightning_dopt as dopt


def shown_defaults(function):
    """Return the defaults as a user would copy them from the help."""
    parameters = inspect.signature(function).parameters.values()
    return {p.name: ast.literal_eval(repr(p.default)) for p in parameters if isinstance(p.default, int | str | None)}


def test_the_plan():
    assert dopt.plans.slow_link(**shown_defaults(dopt.plans.slow_link)) == dopt.plans.slow_link()


def test_the_strategy():
    shown = shown_defaults(dopt.SlowLinkStrategy)
    strategy = dopt.SlowLinkStrategy()
    assert dopt.SlowLinkStrategy(**shown).plan == strategy.plan
    assert (shown["evaluate"], shown["offload"]) == (strategy.evaluate, strategy.offload) == ("auto", "auto")


@pytest.mark.parametrize(("plan", "evaluate"), [("slow_link", "auto"), (dopt.plans.slow_link(), "consensus")])
def test_attach(plan, evaluate):
    shown = shown_defaults(dopt.attach)
    assert shown.pop("plan") == "slow_link"
    assert list(inspect.signature(dopt.attach).parameters)[:2] == ["model", "optimizer"]
    for options in ({}, shown):
        model = torch.nn.Linear(2, 2)
        with dopt.attach(model, torch.optim.SGD(model.parameters(), 0.1), plan, **options) as run:
            assert run.replica.mean.evaluate == evaluate
