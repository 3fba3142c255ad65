"""Controls for the messages that the ranks of a machine divide: engines in which each rank keeps them whole."""

from unittest import mock

from lightning_dopt.engine import two_levels
from lightning_dopt.engine.build import Builder


def whole_gradients():
    return mock.patch.object(Builder, "in_shares", property(lambda _: False, lambda *_: None), create=True)


def whole_gossip():
    return mock.patch.object(two_levels, "_mixes_shares", return_value=False)
