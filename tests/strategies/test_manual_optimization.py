"""However a module steps, the ranks train one model, or the fit says that they do not."""

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch.distributed.optim import ZeroRedundancyOptimizer

import lightning_dopt as dopt
from lightning_dopt.strategies.replica.step_history import PATIENCE, StepHistory
from tests.support import manual_modules as modules
from tests.support.hosted_scripts import hosted
from tests.support.nodes import LastWeights, listening, place
from tests.support.trainer_tools import flat, on_ranks, trainer

slow = pytest.mark.slow


def fit(kind, strategy, nodes=1, path=None, callbacks=(), **options):
    rank = dist.get_rank()
    devices = dist.get_world_size() // nodes
    place(rank, devices)
    module = kind()
    last = LastWeights()
    options = {"max_epochs": 2, "use_distributed_sampler": False, "callbacks": [last, *callbacks]} | options
    last.trainer = trainer(strategy, devices, num_nodes=nodes, **options)
    with listening() as lines:
        last.trainer.fit(module, modules.own_data(rank, dist.get_world_size() // 2), ckpt_path=path)
    last.said, last.final, last.module = "\n".join(lines), flat(module), module
    return last


def counted(batches):
    """The batches that count as steps. A letter says who steps: the counting optimizer, another one, or none (discarded)."""
    step_history = StepHistory()
    counts = ""
    for batch in batches:
        if batch == "c":
            step_history.stepped()
        is_step = batch == "c" or (step_history.counts_others() if batch == "o" else step_history.is_skip(batch == "d"))
        counts += "x" if is_step else "."
    return counts


@pytest.mark.parametrize(
    ("batches", "steps"),
    [
        ("ccc-cc", "xxxxxx"),
        ("cccooo", "xxxxxx"),
        ("-c-c-c", ".x.x.x"),
        ("c--c--c", "x..x..x"),
        ("-c-d-c", ".x.x.x"),
        ("cooocoooc", "x...x...x"),
        ("o" * PATIENCE + "ooc", "." * PATIENCE + "xxx"),
    ],
    ids=["skip", "phases", "accumulation", "step first", "skip in accumulation", "critic", "late start"],
)
def test_the_batches_that_count_as_steps(batches, steps):
    assert counted(batches) == steps


@slow
@pytest.mark.parametrize("kind", ["Clipping", "SkippingSpikes", "Accumulating", "WithoutWrapper", "Gan", "ByHand"])
def test_an_exact_mean_takes_the_steps_of_ddp(kind):
    def job(rank):
        exact = dopt.ReplicaStrategy(dopt.Sync(what="gradients"))
        return [fit(modules.PATTERNS[kind], each).final for each in (exact, "ddp_find_unused_parameters_true")]

    torch.testing.assert_close(*on_ranks(job, timeout=200)[0], rtol=0, atol=1e-5)


@slow
def test_gradients_that_are_discarded_leave_nothing_in_the_error_memory():
    def job(rank):
        kinds = (modules.ToggledGan, modules.Gan, modules.GanThatClearsAll)
        runs = [fit(kind, dopt.CompressedDDPStrategy(dopt.TopK(0.1))) for kind in kinds]
        return [(run.final, run.trainer.strategy.ledger.bytes) for run in runs]

    (toggled, least), (plain, sent), (cleared, _) = on_ranks(job, timeout=200)[0]
    assert torch.equal(plain, toggled)
    assert torch.equal(cleared, toggled)
    assert sent == least


@slow
def test_a_blocked_backward_pass_sends_nothing():
    def job(rank):
        kinds = (modules.Minimal, modules.Accumulating, modules.AccumulatingWithoutSync)
        return [fit(kind, "compressed_ddp", limit_val_batches=0).trainer.strategy.ledger.bytes for kind in kinds]

    each_batch, accumulating, blocked = on_ranks(job, timeout=200)[0]
    assert accumulating == each_batch
    assert blocked == pytest.approx(each_batch / 2, rel=0.01)


@slow
def test_a_step_along_gradients_that_are_not_finite_is_still_refused():
    class Careless(modules.SkippingNan):
        step = modules.Minimal.step

    def job(rank):
        with pytest.raises(FloatingPointError, match="not finite"):
            fit(Careless, "compressed_ddp")

    on_ranks(job, timeout=200)


@slow
@pytest.mark.parametrize("make", [dopt.GossipStrategy, lambda: dopt.SlowLinkStrategy(2)], ids=["gossip", "slow_link"])
def test_a_node_that_leaves_a_step_out_still_saves_and_stops_with_the_others(make, tmp_path):
    def job(rank):
        saver = ModelCheckpoint(tmp_path, every_n_train_steps=6)
        run = fit(modules.SkippingSpikes, make(), 2, callbacks=[saver], max_steps=14)
        return run.trainer.global_step, run.trainer.strategy.engine.step, run.weights

    steps, counted_steps, weights = zip(*on_ranks(job, 4, timeout=200), strict=True)
    assert steps == counted_steps == (14,) * 4
    assert torch.equal(weights[2], weights[3])


@slow
@pytest.mark.parametrize("kind", ["Accumulating", "GanWithRarerGenerator", "Phases", "GanThatStaysFrozen"])
def test_a_resume_within_a_round_is_exact(kind, tmp_path):
    class Saves(Callback):
        def on_train_batch_end(self, made, module, outputs, batch, index):
            if (made.current_epoch, index) == (1, 2):
                made.save_checkpoint(tmp_path / "saved.ckpt")

    def job(rank):
        for make in (dopt.CompressedDDPStrategy, lambda: dopt.SlowLinkStrategy(4)):
            whole = fit(modules.PATTERNS[kind], make(), callbacks=[Saves()])
            resumed = fit(modules.PATTERNS[kind], make(), path=tmp_path / "saved.ckpt")
            assert torch.equal(resumed.final, whole.final)

    on_ranks(job, timeout=200)


@slow
def test_a_replaced_optimizer_keeps_the_state_of_the_plan():
    class Reloads(modules.ReplacingAutomatically):
        replaces = True

        def on_train_batch_start(self, batch, index):
            if self.replaces and index == 5:
                optimizer = self.configure_optimizers()
                optimizer.load_state_dict(self.trainer.optimizers[0].state_dict())
                self.trainer.optimizers = [optimizer]

        def on_train_epoch_start(self):
            pass

    class Keeps(Reloads):
        replaces = False

    def job(rank):
        for make in (dopt.CompressedDDPStrategy, lambda: dopt.SlowLinkStrategy(4), lambda: dopt.PooledStrategy(4)):
            assert torch.equal(fit(Reloads, make()).final, fit(Keeps, make()).final)
        with pytest.raises(ValueError, match="cannot follow a new optimizer"):
            fit(Reloads, "distributed_lion")

    on_ranks(job, timeout=200)


@slow
def test_hosted_machines_count_the_steps_that_pass_the_wrapper_by(tmp_path):
    def script(machine):
        module = modules.WithoutWrapper()
        made = machine.trainer(strategy=dopt.SlowLinkStrategy(4), max_steps=24, limit_val_batches=0)
        made.fit(module, modules.own_data(machine.number, 1))
        return made.global_step, flat(module)

    (steps, one), (_, other) = (outcome.result for outcome in hosted(script, tmp_path))
    assert steps == 24
    assert torch.equal(one, other)
    assert (one - flat(modules.Minimal())).norm() > 0.1


# ---------------------------------------------------------------------- the safety net


class ThroughData(modules.Minimal):
    def step(self, optimizer, index):
        for parameter in self.parameters():
            parameter.data.sub_(0.02 * parameter.grad)


class WithOwnNoise(modules.Minimal):
    def step(self, optimizer, index):
        if self.global_rank == 1:
            self.net[2].weight.grad.add_(1.0)
        optimizer.step()


@slow
def test_weights_that_change_without_a_step_are_saved_and_refused(tmp_path):
    def job(rank):
        with pytest.raises(ValueError, match="trained alone"):
            fit(ThroughData, "gossip", max_epochs=3, default_root_dir=tmp_path)

    on_ranks(job, timeout=200)
    saved = [torch.load(file)["state_dict"] for file in tmp_path.rglob("interrupted-rank*.ckpt")]
    assert len(saved) == 2
    assert not torch.equal(saved[0]["net.0.weight"], saved[1]["net.0.weight"])


@slow
@pytest.mark.parametrize("make", [lambda: dopt.SlowLinkStrategy(4), dopt.CompressedDDPStrategy], ids=["node", "all"])
def test_ranks_that_must_be_equal_and_are_not_are_reported_soon_and_at_the_end(make):
    said = on_ranks(lambda rank: fit(WithOwnNoise, make(), 2, max_epochs=3).said, 4, timeout=200)[0]
    assert "step 16: ranks that must train one model have different weights" in said
    assert "training ends after step 36, and ranks that must train one model" in said
    assert said.count("have different weights") == 2


@slow
def test_a_long_accumulation_with_a_write_in_each_batch_is_not_refused():
    class Patient(modules.Minimal):
        def training_step(self, batch, index):
            self.manual_backward(self.loss(batch))
            if self.trainer.fit_loop.total_batch_idx == 23:
                self.optimizers().step()

        def on_train_batch_start(self, batch, index):
            self.net[0].weight.data.mul_(0.99)  # as an embedding with max_norm does

    assert "trained alone" not in on_ranks(lambda rank: fit(Patient, "gossip").said, timeout=200)[0]


# ---------------------------------------------------------------------- the user's collectives


@slow
def test_collectives_are_watched_and_a_divided_optimizer_is_refused_where_replicas_differ():
    class Gathers(modules.Minimal):
        def step(self, optimizer, index):
            optimizer.step()
            self.all_gather(torch.ones(1))

    class Divided(modules.Minimal):
        def configure_optimizers(self):
            return ZeroRedundancyOptimizer(self.parameters(), torch.optim.Adam, lr=modules.RATE, eps=1e-4)

    def job(rank):
        with pytest.raises(ValueError, match=r"^ZeroRedundancyOptimizer: .*compressed_ddp"):
            fit(Divided, "gossip")
        torch.testing.assert_close(fit(Divided, "compressed_ddp").final, fit(modules.Minimal, "compressed_ddp").final)
        return [fit(Gathers, strategy).said for strategy in ("gossip", "compressed_ddp")]

    under_gossip, with_equal_replicas = on_ranks(job, timeout=200)[0]
    assert "calls a collective in every step" in under_gossip
    assert "calls a collective" not in with_equal_replicas


# ---------------------------------------------------------------------- a second device on each node


class RollsBack(modules.ReplacingAutomatically):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.spoiled = flat(self)
            self.load_state_dict(modules.Minimal().state_dict())
            self.optimizers().param_groups[0]["lr"] = 1e-5


class Thaws(modules.ReplacingAutomatically):
    def __init__(self):
        super().__init__()
        self.net[0].requires_grad_(False)

    def on_train_epoch_start(self):
        pass

    def on_train_batch_start(self, batch, index):
        if index == 5:
            self.net[0].requires_grad_(True)


@slow
@pytest.mark.parametrize("kind", [dopt.SlowLinkStrategy, dopt.PooledStrategy])
def test_a_rollback_is_kept_and_unfrozen_layers_keep_the_devices_of_a_node_equal(kind):
    def job(rank):
        back = fit(RollsBack, kind(4), 2)
        start = flat(modules.Minimal())
        assert (back.final - start).norm() < 0.02 * (back.module.spoiled - start).norm()
        thawed = fit(Thaws, kind(4), 2)
        assert not torch.equal(thawed.module.net[0].weight, modules.Minimal().net[0].weight)
        return thawed.weights

    weights = on_ranks(job, 4, timeout=200)
    assert torch.equal(weights[0], weights[1])
    assert torch.equal(weights[2], weights[3])
