"""What one test leaves behind does not reach the next."""

from __future__ import annotations

import gc
import os
import weakref

import pytest
from lightning.pytorch import Callback
from torch.utils.data import DataLoader

from tests.support.trainer_tools import Regressor, trainer


class Refuses(Regressor):
    def train_dataloader(self):
        raise ValueError("no data")


@pytest.mark.parametrize("turn", range(2))
def test_an_error_in_a_hook_for_a_loader_leaves_later_loaders_alone(turn):
    assert not hasattr(DataLoader([0], 1), "__pl_saved_args")
    with pytest.raises(ValueError, match="no data"):
        trainer("auto", devices=1, max_steps=1, limit_val_batches=0).fit(Refuses())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_fork_collects_no_garbage_of_its_parent():
    """Deleting a process group there would join threads that only the parent has, which can crash."""
    thresholds = gc.get_threshold()
    try:
        # At some distance from the next collection, it falls into the hooks that run in the new process.
        for distance in range(1, 40):
            gc.collect(0)
            dropped = Callback()
            dropped.cycle = dropped
            found = []
            weakref.finalize(dropped, lambda found=found: found.append(os.getpid()))
            del dropped
            gc.set_threshold(gc.get_count()[0] + distance)
            if not (child := os.fork()):
                os._exit(os.getpid() in found)
            gc.set_threshold(*thresholds)
            assert os.waitpid(child, 0)[1] == 0, distance
            assert gc.isenabled()
    finally:
        gc.set_threshold(*thresholds)
