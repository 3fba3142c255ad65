"""Buffers are sent only if they would differ, and those that training reads are as equal as under DDP."""

from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.engine.buffer_sync import BufferSync
from lightning_dopt.flat.slots import FlatBuffers
from tests.support.buffered import LATE, WIDTH, Buffered, unequal_steps
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.slow
STEPS = 10
TABLE_BYTES = 4 * WIDTH**2
CHANGING = ["codebook", "replaced", "center", "late", "late on one rank"]
CONSTANT = ["average in hook", "average in step"]


def fit(strategy, module, size=2, steps=STEPS, path=None, **options):
    """Return the ledger's entry of the buffers."""
    made = trainer(strategy, size, max_steps=steps, **options)
    made.fit(module, [0] * 100, ckpt_path=path)
    return None if strategy == "ddp" else made.strategy.ledger.entry("buffers")


@pytest.mark.parametrize("name", ["ddp", "compressed_ddp", "gossip"])
def test_each_forward_pass_reads_equal_buffers_and_only_these_are_sent(name):
    def job(_):
        modules = [Buffered(kind) for kind in CHANGING]
        return [(fit(name, module), module.read) for module in modules]

    for kind, (entry, first), (_, second) in zip(CHANGING, *on_ranks(job), strict=True):
        assert unequal_steps([first, second]) == [], kind
        if name != "ddp":
            rounds = {"codebook": STEPS, "replaced": STEPS, "center": STEPS - 1}.get(kind, STEPS - LATE - 1)
            assert rounds * TABLE_BYTES <= entry.bytes < (rounds + 1.1) * TABLE_BYTES, kind


@pytest.mark.parametrize(
    ("name", "size"), [("compressed_ddp", 2), ("gossip", 2), ("gossip", 4), ("slow_link", 2), ("pooled", 2)]
)
def test_moving_averages_and_constants_are_not_sent_but_the_final_model_has_their_mean(name, size):
    def run(kind):
        module = Buffered(kind)
        strategy = {"slow_link": dopt.SlowLinkStrategy(4), "pooled": dopt.PooledStrategy(4)}.get(name, name)
        return fit(strategy, module, size, steps=40), flat(module)

    def job(_):
        with sending_all():
            control = run(CONSTANT[0])
        return control, *map(run, CONSTANT)

    first, *_, last = on_ranks(job, size, timeout=180)
    (control, right), *runs = first
    torch.testing.assert_close(runs[0][1], right, rtol=0, atol=1e-6)
    for (entry, model), (_, other) in zip(runs, last[1:], strict=True):
        assert entry.bytes + entry.overhead < 0.01 * control.bytes
        assert model.equal(other)


def sending_all(restart=BufferSync.restart):
    """A control without reviews."""

    def without_reviews(self):
        self.selects = False
        restart(self)

    return mock.patch.object(BufferSync, "restart", without_reviews)


def test_each_round_of_local_updates_makes_changing_buffers_equal():
    def job(_):
        modules = [Buffered(kind) for kind in CHANGING]
        for module in modules:
            fit(dopt.ReplicaStrategy(plans.local_sgd(3)), module)
        return [module.left for module in modules]

    for kind, *tables in zip(CHANGING, *on_ranks(job), strict=True):
        assert {step % 3 for step in unequal_steps(tables)} == {0, 1}, kind


def test_a_copy_of_a_weight_is_sent_once_it_differs_more_than_that_weight():
    class Straying(Buffered):
        def follow_weights(self):
            super().follow_weights()
            self.table.lerp_(self.net[0].weight.detach(), 0.1)

    def job(_):
        module = Straying("late")
        fit(dopt.ReplicaStrategy(plans.local_sgd(3)), module)
        return module.left

    assert {2, 5, 8}.intersection(unequal_steps(on_ranks(job))) == {2}


def test_a_compiled_module_reads_equal_buffers():
    class Centering(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(8, WIDTH))

        def forward(self, x):
            self.center.lerp_(x.detach(), 0.1)
            return x - self.center

    def job(_):
        module = Buffered("average in hook")
        layer = Centering()
        module.net.append(torch.compile(layer, backend="aot_eager", fullgraph=True))
        read = {}
        module.net.register_forward_pre_hook(lambda *_: read.update({len(read): layer.center.clone()}))
        assert fit("compressed_ddp", module).bytes == STEPS * layer.center.nbytes
        return read

    assert unequal_steps(on_ranks(job, timeout=180)) == []


@pytest.mark.parametrize("name", ["compressed_ddp", "gossip"])
def test_a_resumed_run_is_exact(name, tmp_path):
    def whole(kind):
        module = Buffered(kind)
        saving = ModelCheckpoint(tmp_path / kind, "{step}", every_n_train_steps=LATE + 1, save_top_k=-1)
        return fit(name, module, callbacks=[saving]).bytes, flat(module)

    def job(_):
        right = {kind: whole(kind) for kind in ("codebook", "late", "replaced")}
        for kind, (nbytes, model) in right.items():
            module = Buffered(kind)
            assert fit(name, module, path=tmp_path / kind / f"step={LATE + 1}.ckpt").bytes == nbytes
            assert flat(module).equal(model)

    on_ranks(job)


def test_a_plain_loop_reads_equal_buffers():
    def train(kind, rank):
        module = Buffered(kind)
        optimizer = module.configure_optimizers()
        with dopt.attach(module, optimizer, "compressed_ddp") as run:
            for step in range(STEPS):
                if kind == "center":
                    run.before_step()
                run.sync_gradients(backward=module.loss(step, rank).backward)
                optimizer.step()
                optimizer.zero_grad()
                module.after_step(step, rank)
            assert run.ledger.entry("buffers").bytes <= STEPS * TABLE_BYTES
        return module.read

    def job(rank):
        return [train(kind, rank) for kind in CHANGING]

    for kind, *tables in zip(CHANGING, *on_ranks(job), strict=True):
        assert unequal_steps(tables) == [], kind


def test_a_few_wide_buffers_do_not_widen_the_others():
    buffers = {
        "scalar": torch.zeros((), dtype=torch.float64),
        "running_mean": torch.zeros(3),
        "running_var": torch.ones(3),
        "codebook": torch.zeros(1000),
    }
    assert [message.lane.live.nbytes for message in FlatBuffers(buffers).messages(buffers)] == [8 * 7, 4 * 1000]
