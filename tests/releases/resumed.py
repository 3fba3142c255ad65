"""What a fit of a recipe begins with, and how it has divided its data."""

import warnings

from lightning.pytorch import Callback

from lightning_dopt.errors import RefusalError


class Start(Callback):
    """Notes the state at the first batch of a fit."""

    def __init__(self):
        self.seen = {}

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if not self.seen:
            steps = {int(state["step"]) for state in trainer.optimizers[0].state.values()}
            self.seen = {
                "step": trainer.global_step,
                "epoch": trainer.current_epoch,
                "batch": batch_idx,
                "steps of Adam": sorted(steps),
                "steps of the schedule": trainer.lr_scheduler_configs[0].scheduler.last_epoch,
                "weights": checksum(module.state_dict()),
                "mark": module.history.mark,
            }


def checksum(state):
    return float(sum(tensor.double().abs().sum() for tensor in state.values()))


def observed(fit):
    """Return the result of ``fit(callback)`` with its start and its lines about changed rows, or else its refusal."""
    start = Start()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            result = fit(start)
        except RefusalError as error:
            return {"refusal": str(error)}
    lines = sum("the epoch begins again" in str(each.message) for each in caught)
    return result | {"start": start.seen, "lines": lines}
