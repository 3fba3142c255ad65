"""What one test leaves behind does not reach the next."""

from __future__ import annotations

import pytest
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
