"""Forked ranks that stand for the devices of several nodes."""

import logging
import os
import warnings
from contextlib import contextmanager
from unittest import mock

from lightning.pytorch import Callback

from tests.support.trainer_tools import flat


def place(rank, devices):
    """Give this process the variables of a launcher that starts so many ranks on each node."""
    node, local = divmod(rank, devices)
    os.environ.update(NODE_RANK=str(node), LOCAL_RANK=str(local), LOCAL_WORLD_SIZE=str(devices))


@contextmanager
def listening():
    """Yield a list that has all notices and warnings after the block."""
    lines = []
    with (
        mock.patch.object(logging.Logger, "info", lambda _, line, *a, **k: lines.append(str(line))),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        yield lines
    lines += [str(each.message) for each in caught]


class LastWeights(Callback):
    """Has a rank's own weights after its last batch, before any final mean."""

    def on_train_batch_end(self, trainer, module, *_):
        self.weights = flat(module)
