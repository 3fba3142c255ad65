"""A fit of ``slow_link`` on one rank times itself, and prints the command that forecasts more machines."""

from contextlib import nullcontext
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint

from lightning_dopt import SlowLinkStrategy
from lightning_dopt.cli.simulate import simulate
from lightning_dopt.engine import device_clock
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.strategies import slow_link
from tests.support.clock import virtual_time
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:there is one rank")]


class Slow(Regressor):
    """Each part of a step moves the virtual clock by seconds of its own."""

    def __init__(self, clock, automatic=True):
        super().__init__(optimizer=adam)
        self.sleep = clock.sleep
        self.automatic_optimization = automatic

    def on_before_batch_transfer(self, batch, dataloader_idx):
        self.sleep(0.25)
        return batch

    def training_step(self, batch, batch_idx):
        # The first step compiles.
        self.sleep(1 if self.global_step else 500)
        if self.automatic_optimization:
            return self.loss(batch)
        self.optimizers().zero_grad()
        self.manual_backward(self.loss(batch))
        return self.optimizers().step()

    def on_before_optimizer_step(self, optimizer):
        self.sleep(0.5)

    def validation_step(self, batch, batch_idx):
        self.sleep(2.75)

    def on_save_checkpoint(self, checkpoint):
        self.sleep(7)


def commands(strategy, module, ranks=1, **options):
    """Fit, and return the commands that were printed."""
    with mock.patch.object(slow_link, "rank_zero_info") as info:
        trainer(strategy, ranks, **options).fit(module, regression(64), regression(8))
    return [call.args[0].splitlines()[-1].split() for call in info.call_args_list]


def options_of(command):
    return {name.removeprefix("--"): float(value) for name, value in zip(command[5::2], command[6::2], strict=True)}


@pytest.mark.smoke
@pytest.mark.parametrize(("automatic", "accumulated"), [(True, 1), (True, 2), (False, 1)])
def test_the_command_has_each_part_of_the_fit_apart_and_lacks_only_the_link(automatic, accumulated, tmp_path):
    def slow_send(runner, step, round_):
        sends.append(step)
        clock.sleep(1)
        send(runner, step, round_)

    send, sends = LaneRunner.send, []
    with virtual_time(device_clock) as clock, mock.patch.object(LaneRunner, "send", slow_send):
        module = Slow(clock, automatic)
        module.net[0].bias.requires_grad_(False)
        options = {"max_epochs": 4 * accumulated, "accumulate_grad_batches": accumulated, "num_sanity_val_steps": 2}
        (command,) = commands("slow_link", module, callbacks=[ModelCheckpoint(tmp_path)], **options)
    assert command[:5] == ["dopt", "simulate", "slow_link", "-n", "2"]
    assert options_of(command) == {
        "parameters": sum(weight.numel() for weight in module.parameters() if weight.requires_grad),
        "steps": 64,
        "validate_every": 16 // accumulated,
        # The loading of an epoch's first batch counts for the checkpoint before it.
        "batch_seconds": pytest.approx(1.25 * accumulated, rel=0.02),
        "optimizer_seconds": 0.5,
        # The first fragment leaves in a step that is not timed.
        "round_seconds": pytest.approx(sum(step > 2 for step in sends) / (62 / 8), rel=0.01),
        "validation_seconds": 6,
        "checkpoint_seconds": pytest.approx(7, abs=0.25),
    }
    assert simulate([*command[2:], "--mbit", "50", "--ms", "25"]).startswith("machines  speed against one")


def test_the_command_has_the_options_of_fixed_rounds():
    (command,) = commands(SlowLinkStrategy(4, overlap=0, bits=1), Regressor(), max_steps=6, limit_val_batches=0)
    assert " ".join(command).startswith("dopt simulate slow_link -n 2 --sync_every 4 --overlap 0 --bits 1 --parameters")
    assert "--validate_every" not in command
    assert simulate(command[2:]).splitlines()[1].split()[2] == "4"


def test_layers_that_were_unfrozen_count_and_those_without_an_optimizer_do_not():
    def unfreeze(made, module):
        if made.current_epoch == 1:
            made.optimizers[0].add_param_group({"params": module.net[0].requires_grad_().parameters()})
            module.teacher.requires_grad_()

    module = Regressor()
    module.net[0].requires_grad_(False)
    module.teacher = torch.nn.Linear(4, 4).requires_grad_(False)
    (command,) = commands("slow_link", module, max_epochs=2, callbacks=[LambdaCallback(on_train_epoch_start=unfreeze)])
    assert options_of(command)["parameters"] == sum(weight.numel() for weight in module.net.parameters())


def test_a_module_that_freezes_itself_at_the_end_has_trained_all_its_weights():
    module = Regressor()
    freeze = LambdaCallback(on_train_epoch_end=lambda made, module: made.current_epoch and module.freeze())
    (command,) = commands("slow_link", module, max_epochs=2, callbacks=[freeze])
    assert options_of(command)["parameters"] == sum(weight.numel() for weight in module.parameters())


def test_the_hooks_at_the_end_of_an_epoch_are_not_divided_among_machines():
    with virtual_time(device_clock) as clock:
        hook = LambdaCallback(on_train_epoch_end=lambda *_: clock.sleep(15))
        (command,) = commands("slow_link", Regressor(), max_epochs=2, limit_val_batches=0, callbacks=[hook])
    assert (options_of(command)["batch_seconds"], options_of(command)["optimizer_seconds"]) == (0, 1)


def test_there_is_no_command_without_a_timed_round_or_for_what_it_cannot_forecast():
    assert not commands("slow_link", Regressor(), max_steps=9)
    assert commands("slow_link", Regressor(), max_steps=10)
    assert not commands(SlowLinkStrategy(codec="int8"), Regressor(), max_steps=20)
    assert not commands("pooled", Regressor(optimizer=adam), max_steps=300)


def test_several_ranks_print_no_command():
    assert on_ranks(lambda rank: commands("slow_link", Regressor(), 2, max_steps=20)) == [[], []]


def test_the_trial_calls_none_of_the_users_code_and_changes_no_result(tmp_path):
    class LeavesNothingToPickle(Callback):
        def on_train_epoch_end(self, trainer, module):
            assert trainer.strategy.__getstate__().get("_trial") is None

    def fit(context):
        calls = []
        module = Regressor(optimizer=adam, decay=0.9)
        module.net.register_forward_hook(lambda *_: calls.append("forward"))
        module.register_state_dict_pre_hook(lambda *_: calls.append("state"))
        torch.manual_seed(0)
        with context:
            printed = commands(
                "slow_link", module, max_epochs=2, callbacks=[ModelCheckpoint(tmp_path), LeavesNothingToPickle()]
            )
        return len(printed), (calls, flat(module).tolist(), torch.rand(1).item())

    untimed = mock.patch.object(slow_link, "Trial", return_value=None)
    (printed, result), (not_printed, expected) = fit(nullcontext()), fit(untimed)
    assert (printed, not_printed) == (1, 0)
    assert result == expected
