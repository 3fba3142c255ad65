"""Whatever a module does with its gradients or asks of DDP's wrapper, it gets DDP's result. ``make sweeps`` draws more."""

from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch._dynamo import convert_frame
from torch.distributed.optim import _apply_optimizer_in_backward

import lightning_dopt as dopt
from lightning_dopt.flat import slots
from tests.support.full import TURN
from tests.support.habits import Habits, draw
from tests.support.nodes import LastWeights, place
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, sgd, trainer
from tests.sweeps.drawn_modules import METHODS, SEEDS, Draw, OwnTrial, in_loop
from tests.sweeps.harness import WORKS

pytestmark = pytest.mark.slow
DRAWS = 10
CHOSEN = [
    Habits(loop="manual", passes="kept", method="slow_link", layout="2x2"),
    Habits(hook="previous", loss="attack_by_backward", sizes="odd", front="channels_last", method="gossip"),
    Habits(hook="by_data", views="yes", recompute="reentrant", loss="two_views"),
    Habits(override="skips", freeze="until_step"),
    Habits(override="skips", freeze="from_epoch", method="slow_link"),
    Habits(loop="manual", accumulate="2", block="no_sync", freeze="in_turn_by_hook", clip="norm"),
    Habits(bounds="clamped", freeze="until_step", method="slow_link"),
    Habits(freeze="until_epoch", validation="sanity", method="gossip_int8"),
    Habits(precision="16-mixed", method="rounded factors", layout="2x2"),
    Habits(loop="actor_critic", update="losses_first", aside="probe", precision="16-mixed", method="powersgd"),
    Habits(loop="toggled", update="toggled_pass", aside="gathered", method="pooled"),
    Habits(loop="actor_critic", passes="kept", method="compressed_ddp"),
    Habits(loop="actor_critic", passes="kept", method="powersgd", layout="2x2"),
    Habits(aside="unoptimized", precision="16-mixed"),
    Habits(aside="unoptimized", precision="16-mixed", loop="manual"),
    Habits(saving="apart", reads="late", fixed="huge", norm="batch", method="fast_gossip"),
    Habits(saving="emptied", reads="kept", wrapper="lookahead", front="tied", method="slow_link"),
    Habits(saving="apart", signal="rare", method="powersgd"),
    Habits(saving="apart", buffer="teacher", method="gossip"),
    Habits(wrapper="lookahead", method="pooled"),
    Habits(factor="counting", momentum="high", optimizer="sgd", method="fast_gossip"),
    Habits(loader="restores_itself", factor="counting", layout="3x1", method="slow_link"),
    Habits(monitor="short_epochs", momentum="high", method="slow_link"),
    # Its slow weights are too far behind at the resume to be recognized again.
    Habits(
        wrapper="lookahead",
        front="sparse",
        sizes="odd",
        norm="batch",
        dropout="yes",
        loss="penalty",
        optimizer="sgd",
        accumulate="2",
        method="gossip",
    ),
]


def check(case):
    trial = OwnTrial(case)
    for method in trial.case.methods:
        verdict, reason = trial.verdict(method)
        assert verdict == WORKS, reason


@pytest.mark.parametrize("habits", CHOSEN, ids=str)
def test_a_chosen_module(habits):
    check(Draw(habits))


@pytest.mark.parametrize("number", range(DRAWS))
def test_a_drawn_module(number):
    check(Draw(draw((TURN * DRAWS + number) % SEEDS)))


@pytest.mark.parametrize("number", range(DRAWS))
def test_a_drawn_module_in_a_plain_loop(number):
    check(in_loop((TURN * DRAWS + number) % SEEDS))


def fit(module, strategy, path=None, callbacks=(), **options):
    """Train on two nodes."""
    devices = dist.get_world_size() // 2
    place(dist.get_rank(), devices)
    last = LastWeights()
    last.trainer = trainer(strategy, devices, num_nodes=2, callbacks=[last, *callbacks], **{"max_epochs": 2} | options)
    last.trainer.fit(module, regression(32 * devices), regression(8 * devices), ckpt_path=path)
    return last


class Manual(Regressor):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False


# ---------------------------------------------------------------------- the tensors of gradients


def test_a_pass_gets_the_mean_in_its_own_tensor_and_an_assigned_tensor_is_not_written():
    class Holds(Manual):
        def training_step(self, batch, index):
            bias = self.net[0].bias
            held = bias.grad = torch.zeros_like(bias)
            self.manual_backward(self.loss(batch))
            assert bias.grad is held
            assert torch.equal(*self.all_gather(held))
            self.zero_grad()
            own = bias.grad = torch.full_like(bias, self.global_rank)
            self.optimizers().step()
            assert (own == self.global_rank).all()
            assert (bias.grad == 0.5).all()

    on_ranks(lambda _: fit(Holds(), METHODS["lossless"]()).weights)


def test_a_checkpoint_between_an_exchange_and_its_step_changes_nothing(tmp_path):
    class StepsLate(Manual):
        def training_step(self, batch, index):
            self.manual_backward(self.loss(batch))
            if index == 1:
                self.optimizers().step()
                self.zero_grad()

    def weights(*resumed, **options):
        # A validation would clear the gradients.
        return fit(StepsLate(), "compressed_ddp", *resumed, limit_val_batches=0, **options).weights

    def job(_):
        plain = weights()
        assert torch.equal(weights(callbacks=[ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)]), plain)
        assert torch.equal(weights(tmp_path / "epoch=0.ckpt"), plain)

    on_ranks(job)


def test_gradients_share_the_memory_of_their_bucket_only_on_request():
    class Counts(Regressor):
        def on_after_backward(self):
            self.storages = len({p.grad.untyped_storage().data_ptr() for p in self.parameters()})

    def storages(**options):
        return fit(Counts(), METHODS["lossless"](**options)).trainer.model.storages

    assert on_ranks(lambda _: (storages(), storages(gradient_as_bucket_view=True)))[0] == (4, 1)


@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_compiled_optimizer_does_not_trace_the_engine(is_automatic):
    class CompilesByHand(Manual):
        def training_step(self, batch, index):
            self.zero_grad()
            self.manual_backward(self.loss(batch))
            torch.compile(lambda: self.trainer.optimizers[0].step(), backend="eager")()

    class Compiles(Regressor):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            optimizer.step = torch.compile(optimizer.step, backend="eager")
            return optimizer

    def job(_):
        torch.compiler.reset()  # a fork remembers what earlier tests have compiled
        for name in ("gossip", "compressed_ddp", "slow_link"):
            fit(Compiles() if is_automatic else CompilesByHand(), METHODS[name](), max_epochs=1)
        return {Path(code().co_filename) for code in convert_frame.input_codes.seen if code() is not None}

    traced = on_ranks(job, timeout=300)[0]
    assert traced
    assert {file.name for file in traced if file.is_relative_to(Path(dopt.__file__).parent)} <= {"step_hooks.py"}


# ---------------------------------------------------------------------- freezing


class Freezes(Regressor):
    """Trains its first layer in the steps that a function names."""

    def __init__(self, trains, in_hook):
        super().__init__()
        self.trains = trains
        self.in_hook = in_hook
        self.engines = []
        self.rows = []
        self.net[0].requires_grad_(trains(0))

    def on_train_batch_start(self, *_):
        if self.in_hook:
            self.net[0].requires_grad_(self.trains(self.global_step))

    def training_step(self, batch, index):
        self.net[0].requires_grad_(self.trains(self.global_step))
        self.engines.append(self.trainer.strategy.engine)
        self.rows.append(flat(self.net[0]))
        return self.loss(batch)

    def configure_optimizers(self):
        return adam(self.parameters())


@pytest.mark.parametrize("devices", [1, 2])
@pytest.mark.parametrize(("first", "in_hook"), [(0, True), (1, False)])
def test_freezing_in_turn_keeps_one_engine_with_all_weights(first, in_hook, devices):
    def job(_):
        module = Freezes(lambda step: step % 2 == first, in_hook)
        run = fit(module, dopt.SlowLinkStrategy(4), max_epochs=6)
        (engine,) = set(module.engines[12:])
        assert len(engine.parameters) == 4
        return run.weights

    weights = on_ranks(job, 2 * devices, timeout=200)
    assert torch.equal(weights[0], weights[devices - 1])


def test_a_layer_that_is_frozen_for_good_leaves_the_plan_and_stays_still():
    def job(_):
        module = Freezes(lambda step: 2 <= step < 8, in_hook=False)
        fit(module, dopt.SlowLinkStrategy(4), max_epochs=6)
        assert len(module.engines[-1].parameters) == 2
        assert torch.equal(module.rows[12], module.rows[-1])

    on_ranks(job, timeout=200)


# ---------------------------------------------------------------------- addresses


class Odd(Regressor):
    def __init__(self, optimizer):
        super().__init__(lambda: nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 7), nn.Linear(7, 1)), optimizer)
        self.offsets = set()

    def loss(self, batch):
        self.on_train_end()
        return super().loss(batch)

    def on_train_end(self):
        self.offsets |= {p.data_ptr() % 16 for p in self.parameters()}


@pytest.mark.parametrize("name", ["slow_link", "pooled", "gossip_int8", "powersgd", "demo", "k_gt", "efficient_adam"])
def test_aligned_weights_continue_a_run_without_alignment_bit_for_bit(name, tmp_path):
    def run(**options):
        module = Odd(sgd if name in ("demo", "k_gt") else adam)
        fit(module, METHODS[name]() if name in METHODS else name, max_epochs=4, **options)
        return module

    def job(_):
        with mock.patch.object(slots, "ALIGNMENT", 1):
            packed = run(callbacks=[ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)])
        aligned = run(path=tmp_path / "epoch=0.ckpt")
        assert packed.offsets > aligned.offsets == {0}
        assert torch.equal(flat(aligned), flat(packed))

    on_ranks(job, timeout=200)


# ---------------------------------------------------------------------- DDP's wrapper


def test_the_module_has_the_switches_of_the_wrapper_during_the_fit():
    class Blocks(Manual):
        def is_averaged(self, batch):
            self.zero_grad()
            self.manual_backward(self.loss(batch))
            return torch.equal(*self.all_gather(self.net[0].bias.grad))

        def training_step(self, batch, index):
            with self.trainer.model.no_sync():
                assert not self.is_averaged(batch)
            assert self.is_averaged(batch)
            self.optimizers().step()
            assert "no_sync" not in vars(self), "copies would get it"
            self.trainer.model.require_backward_grad_sync = False
            assert not self.is_averaged(batch)

    def job(_):
        for strategy in ("ddp", "compressed_ddp"):
            fit(Blocks(), strategy)
        assert not hasattr(Blocks(), "no_sync")

    on_ranks(job)


class WithOwnTensors(Regressor):
    def __init__(self, ignored):
        super().__init__()
        self.register_buffer("bank", torch.tensor(float(dist.get_rank())))
        self.table = nn.Parameter(self.bank.clone(), requires_grad=False)
        self._ddp_params_and_buffers_to_ignore = ignored

    def training_step(self, batch, index):
        self.bank += self.global_rank
        return self.loss(batch)


def test_ignored_tensors_stay_with_their_rank(tmp_path):
    def job(rank):
        for name in ("ddp", "lossless", "slow_link"):
            module = WithOwnTensors(["bank", "table"])
            saver = ModelCheckpoint(tmp_path, name)
            fit(module, METHODS[name]() if name in METHODS else name, callbacks=[saver])
            assert (module.bank, module.table) == (9 * rank, rank)
        module = WithOwnTensors(["bank", "table"])
        fit(module, METHODS["slow_link"](), tmp_path / "slow_link.ckpt", max_epochs=3)
        assert (module.bank, module.table) == (13 * rank, rank)
        assert fit(WithOwnTensors([]), METHODS["lossless"](broadcast_buffers=False)).weights[-1] == 9 * rank
        overruled = METHODS["lossless"](broadcast_buffers=False, forward_sync_buffers=False)
        assert fit(WithOwnTensors([]), overruled).weights[-1] == 8 * rank

    on_ranks(job, timeout=200)


@pytest.mark.parametrize(
    ("hook", "switch"), [("on_fit_start", "broadcast_buffers"), ("on_before_zero_grad", "require_forward_param_sync")]
)
def test_switching_off_the_broadcast_of_buffers_on_the_wrapper_is_refused(hook, switch):
    def job(rank):
        def switching(module):
            setattr(module, hook, lambda *_: setattr(module.trainer.model, switch, False))
            return module

        fit(switching(Regressor()), "compressed_ddp", max_epochs=1)
        fit(switching(WithOwnTensors([])), dopt.CompressedDDPStrategy(buffers="local"), max_epochs=1)
        with pytest.raises(ValueError, match=switch):
            fit(switching(WithOwnTensors([])), "compressed_ddp", max_epochs=1)

    on_ranks(job)


def unwraps():
    module = Regressor()
    module.on_train_start = lambda: module.trainer.model.module
    return module


def reads_an_option():
    module = Regressor()
    module.on_train_start = lambda: module.trainer.model.find_unused_parameters
    return module


def steps_in_backward():
    module = Regressor()
    _apply_optimizer_in_backward(torch.optim.SGD, module.net[0].parameters(), {"lr": 0.1})
    return module


@pytest.mark.parametrize(
    ("make", "error", "words"),
    [
        (unwraps, AttributeError, "trainer.lightning_module"),
        (reads_an_option, AttributeError, "without DDP's wrapper"),
        (steps_in_backward, ValueError, "within backward"),
        (lambda: WithOwnTensors(["net.0.bias"]), ValueError, "_ddp_params_and_buffers_to_ignore"),
    ],
)
def test_other_requests_to_the_wrapper_are_refused(make, error, words):
    def job(_):
        with pytest.raises(error, match=words):
            fit(make(), "compressed_ddp")

    on_ranks(job)
