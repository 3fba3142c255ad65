"""Strategies are composed of collaborators, and have few classes above them."""

from __future__ import annotations

import inspect
import pickle

import pytest
from jsonargparse import ArgumentParser

import lightning_dopt as dopt
from lightning_dopt.lightning import DDPStrategy
from lightning_dopt.strategies.base import BaseStrategy


class Custom(BaseStrategy, DDPStrategy):
    def __init__(self, size: int = 1, **options) -> None:
        super().__init__(**options)


def test_at_most_four_of_our_classes_are_above_slow_link() -> None:
    above = [cls for cls in dopt.SlowLinkStrategy.__mro__[1:] if cls.__module__.startswith("lightning_dopt.")]
    assert len(above) <= 4, above


@pytest.mark.slow
def test_the_check_of_unknown_options_hides_no_option() -> None:
    assert list(inspect.signature(BaseStrategy).parameters) == [
        "timeout",
        "process_group_backend",
        "log_metrics",
        "options",
    ]
    assert list(inspect.signature(dopt.SiteStrategy).parameters)[:2] == ["url", "plan"]
    added = ArgumentParser().add_class_arguments(Custom)
    assert {"size", "timeout", "process_group_backend", "start_method"} <= set(added)
    with pytest.raises(TypeError, match=r"SlowLinkStrategy\(timeuot=1\): no such option; did you mean 'timeout'"):
        dopt.SlowLinkStrategy(timeuot=1)


@pytest.mark.parametrize(
    "name", ["CompressedDDPStrategy", "DiLoCoStrategy", "GossipStrategy", "PooledStrategy", "SlowLinkStrategy"]
)
def test_a_configuration_builds_the_class_with_its_defaults(name) -> None:
    """The parser reads a constructor's source, and offers the base's options too if it cannot follow ``**options``."""
    cls = getattr(dopt, name)
    parser = ArgumentParser(exit_on_error=False)
    parser.add_class_arguments(cls, "strategy")
    built = cls(**parser.parse_args([]).strategy.as_dict())
    assert built.plan == cls().plan


def test_the_collaborators_of_a_pickled_strategy_belong_to_the_copy() -> None:
    strategy = dopt.SlowLinkStrategy()
    strategy.choose_checkpoint(None, "a.ckpt")
    copy = pickle.loads(pickle.dumps(strategy))
    assert copy._flags._rank is copy
    assert copy._checkpoints.strategy is copy
    assert copy._checkpoint_choice._store is copy.store
    assert copy.store.ranks is copy
