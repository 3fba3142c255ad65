"""SiteStrategy through Trainers, on a real folder. No test depends on speeds: rounds wait for all sites, and none skips steps."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.utilities.exceptions import SIGTERMException
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import main
from lightning_dopt.data import PartitionSampler
from lightning_dopt.strategies.machine.loaders import SiteLoaders
from lightning_dopt.strategies.machine.tensors import local
from tests.support.real_sites import in_forks
from tests.support.schedule_free import Validates
from tests.support.site_fits import DILOCO, alone, site
from tests.support.status import rows_of
from tests.support.trainer_tools import Regressor, adam, flat, mlp, on_ranks, regression, trainer
from tests.support.versions import SHARDS
from tests.support.virtual_sites import files, records

pytestmark = pytest.mark.slow
SLOW_LINK = plans.slow_link(4)


def whole(module):
    return {
        n: (p.full_tensor() if hasattr(p, "full_tensor") else p).detach().clone() for n, p in module.named_parameters()
    }


def uneven():
    """Rows that three ranks cannot share equally."""
    return nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 1))


def batch_of(name, step):
    """Twelve samples for each site and step."""
    return regression(12, seed=100 * step + ord(name)).dataset.tensors


class OwnBatches(Regressor):
    def training_step(self, batch, batch_idx):
        ranks = self.trainer.world_size
        return self.loss([t[self.global_rank :: ranks] for t in batch_of(self.site, self.global_step + 1)])

    def loss_count(self, batch):
        return 12 / self.trainer.world_size


@SHARDS
def test_sites_of_one_process_ddp_and_fsdp_equal_the_simulation(tmp_path, capsys):
    def job(name, ranks, inside):
        def work(rank):
            module = OwnBatches(uneven, seed=1)
            module.site = name
            strategy = site(tmp_path / "run", name=name, min_sites=3, inside=inside)
            made = trainer(strategy, ranks, max_steps=9, val_check_interval=4, check_val_every_n_epoch=None)
            made.fit(module, regression(), regression(12))
            return whole(module), strategy.ledger.entries["store"].bytes

        return work, ranks

    results = in_forks(*map(job, "abc", (1, 2, 3), ("ddp", "ddp", "sharded")))
    net = Regressor(uneven)

    def backward(rank, replica, step):
        x, y = batch_of("abc"[rank], step)
        (torch.func.functional_call(net.net, {n[4:]: p for n, p in replica.items()}, x) - y).square().mean().backward()

    expected = dopt.Simulation(DILOCO, 3, lambda _: whole(net), backward, lambda ps: torch.optim.SGD(ps, lr=0.1)).run(9)
    for weights, _ in (rank for ranks in results for rank in ranks):
        torch.testing.assert_close(weights, expected.replicas[0], rtol=0, atol=1e-5)
        torch.testing.assert_close(weights, results[0][0][0], rtol=0, atol=0)
    assert [[sent > 0 for _, sent in ranks] for ranks in results] == [[True], [True, False], [True, False, False]]
    main(["export", str(tmp_path / "run"), str(tmp_path / "model")])
    assert "model of step 9;" in capsys.readouterr().out
    torch.testing.assert_close(load_file(tmp_path / "model" / "model.safetensors"), results[0][0][0], rtol=0, atol=0)
    main(["status", str(tmp_path / "run")])
    text = capsys.readouterr().out
    assert "Finished at step 9 of 9" in text
    counts = {name: (row["late"], row["missed"], row["samples"]) for name, row in rows_of(text).items()}
    assert counts == dict.fromkeys("abc", ("0%", "0%", "108"))


def test_sites_with_adam_scale_their_changes_as_ranks_do(tmp_path):
    plan = plans.slow_link(3, fragments=1, overlap=0, codec=dopt.Identity())

    def job(name):
        def work(rank):
            module = OwnBatches(uneven, adam, seed=1)
            module.site = name
            trainer(site(tmp_path, plan, name=name, min_sites=2), 1, max_steps=9).fit(module, regression())
            return whole(module)

        return work, 1

    (weights,), _ = in_forks(*map(job, "ab"))
    net = Regressor(uneven)

    def backward(rank, replica, step):
        x, y = batch_of("ab"[rank], step)
        (torch.func.functional_call(net.net, {n[4:]: p for n, p in replica.items()}, x) - y).square().mean().backward()

    expected = dopt.Simulation(plan, 2, lambda _: whole(net), backward, adam).run(9)
    torch.testing.assert_close(weights, expected.replicas[0], rtol=0, atol=1e-4)


def normed():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Tanh(), nn.Linear(8, 1))


class Stops(Callback):
    def __init__(self, step):
        self.step = step

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step and trainer.is_global_zero:
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.parametrize(("ranks", "inside"), [(1, "ddp"), (2, "ddp"), (2, "sharded")])
def test_after_sigterm_a_site_says_goodbye_and_resumes_exactly(tmp_path, ranks, inside):
    plan = plans.diloco(3, outer_momentum=0.5, codec=dopt.ErrorFeedback(dopt.Int4()))

    def work(rank):
        def fit(run, ckpt=None, *callbacks):
            torch.manual_seed(0)
            module = Regressor(normed if inside == "ddp" else mlp, adam, decay=0.9, seed=7 if ckpt else 1)
            last = ModelCheckpoint(tmp_path / f"{run}.files", save_last=True, save_top_k=0)
            made = trainer(site(tmp_path / run, plan, inside=inside), ranks, max_steps=11, callbacks=[last, *callbacks])
            made.fit(module, regression(shuffle=True), ckpt_path=ckpt)
            return whole(module) | dict(module.named_buffers())

        straight = fit("straight")
        with pytest.raises(SIGTERMException):
            fit("stopped", None, Stops(4))
        return straight, fit("stopped", tmp_path / "stopped.files" / "last.ckpt")

    straight, resumed = on_ranks(work, ranks, 110.0)[0]
    torch.testing.assert_close(resumed, straight, rtol=0, atol=0)
    assert list((tmp_path / "stopped" / "offers" / "0000000006").glob("*.left"))


def test_validation_checkpoints_and_the_export_have_the_model_of_the_run(tmp_path):
    seen = {}

    class Sees(Regressor):
        def on_validation_start(self):
            seen["validated", self.global_step] = flat(self)

        def on_train_batch_end(self, *_):
            seen["live", self.global_step] = flat(self)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = {f"inner.{key}": value for key, value in checkpoint["state_dict"].items()}

    module, every = Sees(normed), ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    module.net[0].bias.requires_grad_(False)
    alone(tmp_path / "run", module, val=regression(), max_epochs=1, val_check_interval=2, callbacks=[every])
    torch.testing.assert_close(seen["validated", 4], seen["live", 3], rtol=0, atol=1e-6)
    assert not torch.allclose(seen["validated", 4], seen["live", 4])
    assert torch.equal(seen["validated", 8], flat(module))
    saved = Regressor(normed)
    state = torch.load(tmp_path / "step=4.ckpt")["state_dict"]
    saved.load_state_dict({key.removeprefix("inner."): value for key, value in state.items()})
    assert torch.equal(flat(saved), seen["validated", 4])
    main(["export", str(tmp_path / "run"), str(tmp_path / "model")])
    exported = load_file(tmp_path / "model" / "model.safetensors")
    saved.load_state_dict({key.removeprefix("inner."): value for key, value in exported.items()})
    assert torch.equal(flat(saved), flat(module))


def test_a_joiner_takes_the_model_the_step_and_the_schedule_of_the_run(tmp_path):
    first, seen = Regressor(decay=0.9), []
    alone(tmp_path, first, SLOW_LINK, max_steps=6)

    class Joins(Regressor):
        def on_train_batch_start(self, *_):
            seen.append((self.global_step, self.trainer.optimizers[0].param_groups[0]["lr"], flat(self)))

    with pytest.warns(UserWarning, match="use the same max_steps"):
        made = alone(tmp_path, Joins(decay=0.9, seed=5), SLOW_LINK, max_steps=10)
    assert [step for step, *_ in seen] == [6, 7, 8, 9]
    assert seen[0][1] == pytest.approx(0.1 * 0.9**6)
    assert torch.equal(seen[0][2], flat(first))
    assert made.callback_metrics["comm/skipped_steps"] == 6
    with pytest.raises(
        ValueError, match=r"has ended at step 10, so machine a has nothing to train; use a different address"
    ):
        alone(tmp_path, Joins(seed=9), SLOW_LINK, max_steps=10)
    assert len(seen) == 4
    made.save_checkpoint(tmp_path / "end.ckpt")
    alone(tmp_path, again := Joins(decay=0.9, seed=9), SLOW_LINK, ckpt=tmp_path / "end.ckpt", max_steps=10)
    assert torch.equal(flat(again), flat(made.lightning_module))


def test_a_slow_site_skips_steps_and_its_schedule_follows(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "lightning_dopt.sites.closing.fastest",
        lambda offers: max(o.step_seconds for o in offers) / 2,
    )
    seen = {}

    class Sees(Regressor):
        def on_train_batch_start(self, *_):
            seen[self.global_step + 1] = self.trainer.optimizers[0].param_groups[0]["lr"]

    saves = ModelCheckpoint(tmp_path / "own", "{step}", every_n_train_steps=9)
    strategy = site(tmp_path, plans.diloco(4), pace=True)
    trainer(strategy, 1, max_steps=12, callbacks=[saves]).fit(Sees(decay=0.9), regression())
    assert list(seen) == [1, 2, 3, 4, 6, 8, 9, 12]
    assert (tmp_path / "own" / "step=9.ckpt").exists()
    assert list(seen.values()) == pytest.approx([0.1 * 0.9 ** (step - 1) for step in seen])
    assert [record["counted"][0]["samples"] for record in records(files(tmp_path))[1:]] == [16, 8, 8]


@pytest.mark.parametrize("stepped_by", ["epoch", "hand"])
def test_schedulers_that_lightning_does_not_move_in_each_step_follow_a_joiner_too(tmp_path, stepped_by):
    class Scheduled(Regressor):
        def __init__(self):
            super().__init__()
            self.automatic_optimization = stepped_by == "epoch"
            self.rates = {}

        def training_step(self, batch, index):
            self.rates[self.global_step] = self.optimizers().param_groups[0]["lr"]
            loss = nn.functional.mse_loss(self.net(batch[0]), batch[1])
            if not self.automatic_optimization:
                self.zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()
                self.lr_schedulers().step()
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    def rates(folder, steps):
        alone(folder, module := Scheduled(), SLOW_LINK, max_steps=steps, limit_train_batches=4)
        return module.rates

    whole_run = rates(tmp_path / "whole", 16)
    rates(tmp_path / "parts", 8)
    with pytest.warns(UserWarning, match="use the same max_steps"):
        joiner = rates(tmp_path / "parts", 16)
    # Only its second step shows how often the script steps a scheduler.
    steps = range(8 if stepped_by == "epoch" else 10, 16)
    assert [joiner[step] for step in steps] == pytest.approx([whole_run[step] for step in steps])


@pytest.mark.parametrize("inside", ["ddp", "sharded"])
def test_weights_that_hooks_write_become_the_model_of_the_run_and_clamps_do_not(tmp_path, inside):
    def job(name, ranks, inside):
        class Writes(Regressor):
            def on_train_batch_end(self, *_):
                for parameter in self.parameters():
                    local(parameter).clamp_(-0.3, 0.3)
                    if self.global_step == 5:
                        local(parameter).fill_(0.25)
                        self.optimizers().param_groups[0]["lr"] = 0.0

        def work(rank):
            module = Writes(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.01), seed=1)
            strategy = site(tmp_path, SLOW_LINK, name=name, min_sites=2, inside=inside)
            trainer(strategy, ranks, max_steps=12).fit(module, regression(shuffle=True))
            return whole(module)

        return work, ranks

    for weights, *_ in in_forks(job("a", 2, inside), job("b", 1, "ddp")):
        assert all(bool((tensor == 0.25).all()) for tensor in weights.values())
    written = [record["step"] for record in records(files(tmp_path)) if any("written" in o for o in record["counted"])]
    assert [step for step in written if step > 4] == [6, 8]


def test_one_row_that_the_forward_pass_writes_stays(tmp_path):
    class Restarts(Regressor):
        def loss(self, batch):
            if self.global_step == 6:
                self.table.data[7] = 5.0
            return super().loss(batch)

    module = Restarts()
    module.table = torch.nn.Parameter(torch.zeros(2000, 4))
    alone(tmp_path, module, SLOW_LINK, max_steps=24)
    assert module.table[7].tolist() == [5.0] * 4


def test_eval_and_train_of_a_schedule_free_optimizer_cost_no_steps(tmp_path):
    def fit(run, val):
        module = Validates()
        alone(tmp_path / run, module, val=val, max_steps=12, val_check_interval=2)
        return flat(module)

    torch.testing.assert_close(fit("validated", regression()), fit("straight", None), rtol=0, atol=1e-6)


def test_stop_ends_a_fit_and_status_needs_no_torch(tmp_path, monkeypatch):
    pytest.importorskip("cryptography")
    monkeypatch.setenv("DOPT_SECRET", "shared")

    class Asks(Regressor):
        def on_train_batch_start(self, *_):
            if self.global_step == 4:
                main(["stop", str(tmp_path)])

    assert alone(tmp_path, Asks(), max_steps=1000).global_step == 6
    code = f"import sys, lightning_dopt_command as c; c.main(['status', {str(tmp_path)!r}]); assert 'torch' not in sys.modules"
    root = Path(dopt.__file__).parent.parent
    said = subprocess.run([sys.executable, "-c", code], cwd=root, capture_output=True, text=True, check=True).stdout
    assert "Stopped at step 6 of 1,000" in said
    assert "Every" not in json.dumps(json.loads((tmp_path / "run.json").read_text().splitlines()[0]))


def test_all_ranks_are_told_that_the_frozen_weights_differ(tmp_path):
    def frozen(seed):
        module = Regressor(seed=seed)
        module.net[0].requires_grad_(False)
        module.pretrained_weights = lambda: {"net.0.weight": module.net[0].weight}
        return module

    def work(rank):
        trainer(site(tmp_path), max_steps=3).fit(frozen(1), regression())
        with pytest.raises(ValueError, match="different frozen weights"):
            trainer(site(tmp_path, name="b"), max_steps=6).fit(frozen(2), regression())

    on_ranks(work)


def test_a_site_with_other_shared_facts_is_refused_before_it_trains(tmp_path):
    def fit(steps, template, classes):
        module, data = Regressor(), LightningDataModule.from_datasets(regression().dataset, batch_size=4)
        module.shared_facts, data.shared_facts = lambda: {"template": template}, lambda: {"classes": classes}
        trainer(site(tmp_path), 1, max_steps=steps).fit(module, data)

    fit(3, "x" * 500, ("blue", "green"))
    with pytest.raises(
        ValueError, match=r"""'classes', which is ."blue", "green". in the run and ."green", "red". here"""
    ):
        fit(6, "x" * 500, ["green", "red"])
    with pytest.raises(ValueError, match=r"'template', which is \.\.\.x{80}\.\.\. in the run and \.\.\.x{30}y"):
        fit(6, "x" * 200 + "y", ["blue", "green"])
    with pytest.raises(ValueError, match="'classes' must be a JSON value"):
        fit(6, "", {"blue"})
    assert records(files(tmp_path))[-1]["step"] == 3
    fit(6, "x" * 500, ["blue", "green"])
    assert records(files(tmp_path))[-1]["step"] == 6


def test_a_signal_to_any_rank_ends_the_wait_for_other_sites(tmp_path, monkeypatch):
    def work(rank):
        class Signals(Regressor):
            def on_train_batch_start(self, *_):
                if rank == 1 and self.global_step == 2:
                    os.kill(os.getpid(), signal.SIGTERM)

        with pytest.raises(SIGTERMException):
            trainer(site(tmp_path, min_sites=2), max_steps=9).fit(Signals(), regression())

    monkeypatch.setattr("lightning_dopt.strategies.machine.leader.STOP_PATIENCE", 0.0)
    on_ranks(work)
    assert len(records(files(tmp_path))) == 1


def test_a_checkpoint_ahead_of_the_run_is_refused_and_starts_a_new_one(tmp_path):
    alone(tmp_path / "long", Regressor(), max_steps=12).save_checkpoint(tmp_path / "12.ckpt")
    alone(tmp_path / "short", Regressor(), max_steps=3)
    with pytest.raises(ValueError, match="the checkpoint is of step 12, but the run is at step 3"):
        alone(tmp_path / "short", Regressor(), ckpt=tmp_path / "12.ckpt", max_steps=15)
    alone(tmp_path / "new", Regressor(), ckpt=tmp_path / "12.ckpt", max_steps=15)
    assert [record["step"] for record in records(files(tmp_path / "new"))] == [12, 15]


def test_a_sharded_site_is_not_taken_for_replicas():
    strategy = dopt.SiteStrategy("/nowhere", inside="sharded")
    assert isinstance(strategy, dopt.ShardedStrategy)
    assert not isinstance(strategy, dopt.ReplicaStrategy)


def test_a_sharded_site_refuses_gloo_between_gpus_before_it_connects():
    strategy = dopt.SiteStrategy("/nowhere", inside="sharded", process_group_backend="gloo")
    strategy.parallel_devices = [torch.device("cuda", index) for index in range(2)]
    with pytest.raises(ValueError, match="remove process_group_backend"):
        strategy.setup_environment()


def test_fast_dev_run_leaves_the_store_alone(tmp_path):
    alone(tmp_path / "run", Regressor(), fast_dev_run=True)
    assert not (tmp_path / "run").exists()


def read(number, shares, ranks, sampler):
    """The samples that all ranks of a site read in an epoch, in their order."""
    data = TensorDataset(torch.arange(48))
    loaders = [
        SiteLoaders(number, shares).adapt(DataLoader(data, 2, sampler=sampler(data, ranks, k))) for k in range(ranks)
    ]
    return [int(index) for loader in loaders for (batch,) in loader for index in batch]


@pytest.mark.parametrize(
    "sampler",
    [torch.utils.data.DistributedSampler, lambda data, ranks, k: PartitionSampler(torch.arange(48)[k::ranks])],
)
def test_sites_read_in_orders_of_their_own_or_shares_that_do_not_overlap(sampler):
    orders = [read(number, None, 2, sampler) for number in range(2)]
    assert orders[0] != orders[1]
    assert sorted(orders[0]) == sorted(orders[1]) == list(range(48))
    shares = [set(read(number, 3, ranks, sampler)) for number, ranks in enumerate((1, 2, 4))]
    assert len(set.union(*shares)) == sum(map(len, shares)) >= (48 if isinstance(sampler, type) else 40)


def test_validation_reads_all_samples_and_a_name_keeps_its_share(tmp_path):
    seen = {}

    class Reads(Regressor):
        def loss(self, batch):
            seen.setdefault((self.trainer.strategy.site_number, self.training), set()).update(batch[0][:, 0].tolist())
            return super().loss(batch)

    for name, steps in (("a", 4), ("b", 8), ("a", 12)):
        trainer(site(tmp_path, name=name, shares=2, grace=0.0), 1, max_steps=steps).fit(
            Reads(), regression(), regression()
        )
    assert {key: len(samples) for key, samples in seen.items()} == {
        (0, True): 16,
        (1, True): 16,
        (0, False): 32,
        (1, False): 32,
    }
    assert not seen[0, True] & seen[1, True]


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"url": "http://host/run"}, "must be a folder, or s3://"),
        ({"url": None}, "must be a folder, or s3://"),
        ({"name": "a/b"}, "must be 1 to 80 letters"),
        ({"inside": "fsdp"}, "must be one of 'ddp', 'sharded'"),
        ({"quorum": 0}, r"must be a number in \(0, 1\]"),
        ({"plan": "gossip"}, "Complete"),
        ({"closer": "a", "shares": 2}, "name them '0' to '1'"),
        ({"sharding": {"wrap": ["Block"]}}, "has no effect"),
        ({"inside": "sharded", "sharding": {"split": "tensor"}}, "remove split"),
    ],
)
def test_bad_options_are_refused_in_one_line(options, said):
    with pytest.raises(ValueError, match=said) as raised:
        dopt.SiteStrategy(**{"url": "/nowhere"} | options)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("command", ["status", "stop"])
def test_commands_say_that_there_is_no_run(command, tmp_path, capsys):
    with pytest.raises(SystemExit):
        main([command, str(tmp_path)])
    assert capsys.readouterr().err == f"dopt {command}: {tmp_path}: no run was found\n"
    assert not list(tmp_path.iterdir())
