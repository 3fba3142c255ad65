"""``comm/total_bytes`` is what crosses the link, and nothing crosses it that the other ranks have."""

from __future__ import annotations

import json
import logging
import math
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.comm import outside
from lightning_dopt.strategies.base import mean_model
from lightning_dopt_command import slow
from tests.contracts.subjects import with_attention, with_experts
from tests.support import tools
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, quiet, regression, sgd, trainer
from tests.support.versions import SHARDS

pytestmark = pytest.mark.slow


def wide():
    return nn.Sequential(nn.Linear(4, 600), nn.Tanh(), nn.Linear(600, 600), nn.Tanh(), nn.Linear(600, 1))


MODEL = 4 * sum(p.numel() for p in wide().parameters())


def diloco(**options):
    return dopt.DiLoCoStrategy(4, outer_momentum=0.5, codec=dopt.Int8(), **options)


def models_sent(strategy, steps, every=None, seed=1, callbacks=()):
    """How many float32 models a fit has sent next to its payload."""
    validation = {"val_check_interval": every, "num_sanity_val_steps": 1} if every else {"limit_val_batches": 0}
    made = trainer(strategy, max_steps=steps, callbacks=list(callbacks), **validation)
    made.fit(Regressor(wide, adam, seed=seed), regression(128), regression(8))
    ledger = made.strategy.world.ledger
    assert made.callback_metrics["comm/total_bytes"] == ledger.total
    return (ledger.total - ledger.bytes) / MODEL


def test_only_what_differs_is_sent_and_only_once(tmp_path):
    def savers(name, every):
        by_step = ModelCheckpoint(tmp_path / name, "{step}", every_n_train_steps=every, save_last=True)
        return [by_step, ModelCheckpoint(tmp_path / name, "best", "val_loss", save_on_train_epoch_end=False)]

    def job(rank):
        return {
            "equal start, sanity check and end": models_sent(diloco(), 4, every=16),
            "validations and saves right after a sync": models_sent(diloco(), 8, 4, callbacks=savers("a", 4)),
            "mean gradients": models_sent(dopt.CompressedDDPStrategy(dopt.Int8()), 6, 3, callbacks=savers("b", 3)),
            "anchors": models_sent(diloco(evaluate="anchor"), 12, 3, callbacks=savers("c", 3)),
            "another start on each rank": models_sent(diloco(), 4, seed=rank) - (rank == 0),
            "the end between two syncs": models_sent(diloco(), 6) - 1,
            "validation, three saves and the end in one step": models_sent(diloco(), 6, 6, callbacks=savers("d", 6))
            - 1,
            "two such steps": models_sent(diloco(), 6, 3, callbacks=savers("e", 3)) - 2,
        }

    for excess in on_ranks(job):
        assert all(0 <= value < 0.15 for value in excess.values()), excess


def test_a_kept_mean_is_not_used_after_one_rank_has_changed_its_weights(tmp_path):
    class Nudge(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / "before.ckpt")
                module.net[0].weight.data += trainer.global_rank
                trainer.save_checkpoint(tmp_path / "after.ckpt")

    on_ranks(lambda rank: trainer(diloco(), max_steps=4, callbacks=[Nudge()]).fit(Regressor(), regression()))
    before, after = (torch.load(tmp_path / f"{name}.ckpt")["state_dict"] for name in ("before", "after"))
    torch.testing.assert_close(after["net.0.weight"], before["net.0.weight"] + 0.5)
    assert torch.equal(after["net.2.weight"], before["net.2.weight"])


def test_the_anchor_is_the_model_of_the_last_round_and_training_is_unchanged(tmp_path):
    def job(rank):
        ends = []
        for evaluate in ("consensus", "anchor"):
            saver = ModelCheckpoint(tmp_path / evaluate, "{step}", every_n_train_steps=2, save_top_k=-1)
            made = trainer(diloco(evaluate=evaluate), max_steps=10, val_check_interval=2, callbacks=[saver])
            module = Regressor(optimizer=adam)
            made.fit(module, regression(64), regression(8))
            ends.append(flat(module))
        assert torch.equal(*ends)

    on_ranks(job)

    def saved(evaluate, step):
        return torch.load(tmp_path / f"{evaluate}/step={step}.ckpt")["state_dict"]["net.0.weight"]

    assert torch.equal(saved("anchor", 6), saved("consensus", 4))
    assert not torch.equal(saved("anchor", 6), saved("consensus", 6))
    # The last validation scores the model that the fit ends with.
    assert torch.equal(saved("anchor", 10), saved("consensus", 10))
    with pytest.raises(ValueError, match=r"GossipStrategy\(evaluate='anchor'\): needs .*use evaluate='consensus'$"):
        dopt.GossipStrategy(evaluate="anchor")


def test_the_cost_of_the_mean_is_told_once_and_the_total_reaches_the_logger(tmp_path):
    def job(rank):
        said = []
        logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        logger.setLevel(logging.INFO)
        logger.addFilter(lambda record: said.append(record.getMessage()))
        mean_model.NOTICEABLE = math.inf  # a quick mean is not worth a line
        trainer(diloco(), max_steps=3, val_check_interval=3).fit(Regressor(wide, adam), regression(64), regression(8))
        mean_model.NOTICEABLE = 0.0
        made = trainer(
            diloco(),
            max_steps=7,
            val_check_interval=3,
            logger=CSVLogger(tmp_path, "", ""),
            callbacks=[dopt.callbacks.CommReport()],
        )
        made.fit(Regressor(wide, adam), regression(64), regression(8))
        return [line for line in said if "Averaging the model for" in line], made.strategy.world.ledger.total

    ((line,), total), _ = on_ranks(job)
    assert "1.45" in line
    assert "option evaluate to anchor" in line
    head, *_, last = (row.split(",") for row in (tmp_path / "metrics.csv").read_text().splitlines())
    assert float(last[head.index("comm/total_bytes")]) == total


def test_the_total_continues_in_a_resumed_run(tmp_path):
    def job(rank):
        first = trainer(diloco(), max_steps=4, callbacks=[ModelCheckpoint(tmp_path, "x", every_n_train_steps=4)])
        first.fit(Regressor(wide, adam, seed=rank), regression(64))
        second = trainer(diloco(), max_steps=8)
        second.fit(Regressor(wide, adam), regression(64), ckpt_path=tmp_path / "x.ckpt")
        return second.strategy.world.ledger.outside.bytes / MODEL

    assert on_ranks(job) == [pytest.approx(1, abs=0.05), pytest.approx(0, abs=0.05)]


def test_the_payload_of_a_zeroth_order_run_continues(tmp_path):
    def job(rank):
        counts = []
        for path in (None, tmp_path / "step=2.ckpt"):
            saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
            made = trainer("zeroth_order", max_steps=5, callbacks=[saver])
            made.fit(Regressor(), regression(64), ckpt_path=path)
            counts.append(int(made.callback_metrics["comm/bytes"]))
        return counts

    assert on_ranks(job) == [[5, 5], [5, 5]]


def test_a_broadcast_is_counted_once_for_each_receiver():
    def job(rank):
        outside.begin()
        outside.count_broadcast(10, 1)
        return outside.tally().bytes

    assert on_ranks(job, 4) == [0, 20, 10, 0]


# ---------------------------------------------------------------------- against the counter of the interface

ON_THE_WIRE = {
    "diloco": diloco,
    "slow_link": lambda: "slow_link",
    "gossip": lambda: dopt.GossipStrategy(),
    "async_gossip": lambda: dopt.AsyncGossipStrategy(),
    "async_local": lambda: dopt.AsyncLocalStrategy(),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2),
    "zeroth_order": lambda: dopt.ZerothOrderStrategy(),
    "sequence": lambda: dopt.SequenceParallelStrategy(blocks="attention"),
}
if not SHARDS.args[0]:
    ON_THE_WIRE["sharded"] = lambda: dopt.ShardedStrategy(save_distributed_checkpoint=False)
    ON_THE_WIRE["experts"] = lambda: dopt.ShardedStrategy(split="experts", chunks=2)
ACTIVATIONS = {"sequence": with_attention, "experts": with_experts}
"""These get a small model and large batches, so that activations are most of their bytes."""


def count_on_this_node():
    """Whole fits with unequal starts, validations and checkpoints; writes the logged totals and those of the interface."""
    quiet()
    counts = {}
    for name, make in ON_THE_WIRE.items():
        saver = ModelCheckpoint(name, "{step}", every_n_train_steps=3, save_last=True)
        made = trainer(make(), 1, num_nodes=2, max_steps=6, val_check_interval=3, callbacks=[saver])
        module, data = Regressor(wide, sgd, seed=made.global_rank), regression(64)
        if name in ACTIVATIONS:
            module, data = Regressor(seed=made.global_rank), regression(12 * 4096, batch=4096)
            ACTIVATIONS[name](module)
        before = slow.interface_bytes()[0]
        made.fit(module, data, regression(8))
        made.strategy.barrier()
        time.sleep(0.05)
        counts[name] = int(made.callback_metrics["comm/total_bytes"]), slow.interface_bytes()[0] - before
    Path("counts.json").write_text(json.dumps(counts))


@pytest.mark.timeout(300)
def test_the_total_is_what_the_interface_has_sent(tmp_path):
    if reason := slow.missing():
        tools.missing(reason)
    program = f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r}); import {__name__} as t; t.count_on_this_node()"
    command = [
        *slow.COMMAND,
        "-n",
        "2",
        "--mbit",
        "1000",
        "--disks",
        str(tmp_path),
        "--",
        sys.executable,
        "-c",
        program,
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    nodes = [json.loads((tmp_path / f"node{k}/counts.json").read_text()) for k in range(2)]
    print(nodes)
    for name in ON_THE_WIRE:
        both = sum(counts[name][0] for counts in nodes)
        for logged, sent in (counts[name] for counts in nodes):
            # TCP adds 66 bytes to a packet of 1448, and acknowledges at most every packet that it receives.
            headers = 66 / 1448 * both + 60_000
            assert logged <= sent <= 1.05 * logged + headers, (name, logged, sent)


# ---------------------------------------------------------------------- the final model

FINAL = {
    "ddp": lambda: "ddp",
    "diloco": diloco,
    "slow_link": lambda: "slow_link",
    "async_gossip": lambda: dopt.AsyncGossipStrategy(),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2),
}


def test_hooks_at_the_end_of_training_find_the_final_model():
    class Seen(Callback):
        def on_train_end(self, trainer, module):
            module.seen = [flat(module)]

    class Saves(Regressor):
        def on_train_end(self):
            self.seen.append(flat(self))

    def job(rank):
        ends = []
        for name, make in FINAL.items():
            module = Saves(wide, adam)
            trainer(make(), max_steps=6, callbacks=[Seen()]).fit(module, regression(64))
            assert all(torch.equal(seen, flat(module)) for seen in module.seen), name
            ends.append(flat(module))
        return torch.stack(ends)

    assert torch.equal(*on_ranks(job))


def test_what_one_rank_does_to_the_final_model_stays_its_own_and_what_all_do_is_averaged():
    class Shifts(Regressor):
        def on_train_end(self):
            self.before = flat(self)
            if self.everywhere or self.global_rank == 0:
                for parameter in self.parameters():
                    parameter.data += 1 + self.global_rank

    def job(rank):
        shifts = []
        for everywhere in (False, True):
            module = Shifts()
            module.everywhere = everywhere
            trainer(diloco(), max_steps=6).fit(module, regression(64))
            shifts.append(float((flat(module) - module.before).mean()))
        return shifts

    assert on_ranks(job) == [pytest.approx([1, 1.5]), pytest.approx([0, 1.5])]
