"""The second promise for runs of sites: a store and its sites' checkpoints open whole, and continue by today's rule."""

import asyncio
import copy
import json
import shutil
import zipfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch

from lightning_dopt import plans
from lightning_dopt._utils.identity import identity
from lightning_dopt.outer import Nesterov
from lightning_dopt.sites import joining, snapshots, trees
from lightning_dopt.sites.model import read_model
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.stored import description_to_compare
from lightning_dopt_command.overview.commands import command
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.stores import FolderStore
from tests.releases import fine_tunes, hosted, scripts, sites
from tests.support import hosted_scripts
from tests.support.relayed_ranks import machines as machines
from tests.support.relayed_ranks import results_of
from tests.support.trainer_tools import Regressor
from tests.support.virtual_host import small
from tests.support.virtual_sites import Run
from tests.support.virtual_store import run_virtually

pytestmark = [pytest.mark.slow, pytest.mark.smoke]
pytest.importorskip("cryptography")


def tensors(states):
    return [{name: torch.tensor(values) for name, values in state.items()} for state in states]


def stored_run(folder, secret=None):
    """Return the manifest of a run, and the records that today's code has written."""

    async def read():
        client = Client(FolderStore(folder), 1.0, print)
        manifest = await log.open_run(client, secret)
        records = [await log.read_record(client, step) for step in await log.steps_after(client, -1)]
        return manifest, [record for record in records if not record.is_of_earlier_release]

    return asyncio.run(read())


def outer_options(folder):
    """Return the options of the first outer optimizer in the newest snapshot of a sealed run."""

    async def read():
        client = Client(FolderStore(folder), 1.0, print)
        await log.open_run(client, sites.SECRET)
        (step, site), *_ = await snapshots.complete(client, 0)
        async with snapshots.downloaded(client, log.at("snapshots", step, site)) as files:
            return trees.read(files[0])["optimizer"]["param_groups"][0]

    return asyncio.run(read())


class Resumed(Regressor):
    """Checks at its first batch that it has the state of its checkpoint."""

    saved = None

    def on_load_checkpoint(self, checkpoint):
        self.saved = copy.deepcopy(checkpoint)

    def on_train_batch_start(self, *_):
        saved, self.saved = self.saved, None
        if saved is not None:
            trainer = self.trainer
            assert trainer.global_step == saved["global_step"]
            state = trainer.optimizers[0].state_dict()["state"]
            assert {int(each["step"]) for each in state.values()} == {trainer.global_step}
            assert trainer.lr_scheduler_configs[0].scheduler.state_dict() == saved["lr_schedulers"][0]


@pytest.mark.parametrize(
    ("name", "plan"), [("format1", plans.slow_link()), ("0.8.0_scaled_nesterov", plans.slow_link(8))]
)
def test_a_run_with_another_outer_step_continues_with_that_of_today(name, plan, tmp_path, monkeypatch):
    zipfile.ZipFile(scripts.archive(name)).extractall(tmp_path)
    monkeypatch.setenv("DOPT_SECRET", sites.SECRET)
    first, second = tensors(sites.fit(tmp_path, resume=True, make=Resumed, plan=plan))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    exported = read_model(str(tmp_path / "run"))["state_dict"]
    torch.testing.assert_close(exported, first, check_dtype=False)

    manifest, records = stored_run(tmp_path / "run", sites.SECRET)
    assert (manifest["format"], manifest["plan"]) == (log.FORMAT, identity(plan))
    assert [record.step for record in records] == [20, 24, 28, 32, 36, 40]
    # The ramp has begun again, and the first fragment has had two whole rounds since.
    outer = plan.syncs[0].outer
    expected = outer.build([torch.zeros(1)])
    for _ in range(2):
        outer.begin_step(expected, 2)
    assert outer_options(tmp_path / "run") == expected.state_dict()["param_groups"][0] | {"params": mock.ANY}


def test_a_run_with_one_hash_of_its_frozen_weights_refuses_other_ones():
    stored, own = {"frozen": "one"}, {"frozen": "other", "digests": {"base": 1}, "untrained": {"base": 1}}
    with pytest.raises(ValueError, match="the run has different frozen weights"):
        description_to_compare("url", stored, own)
    assert description_to_compare("url", {"frozen": "other"}, own) == own


def test_an_export_replays_the_rounds_of_both_outer_steps(tmp_path, monkeypatch):
    zipfile.ZipFile(sites.FILE).extractall(tmp_path)
    monkeypatch.setenv("DOPT_SECRET", sites.SECRET)
    trained, _ = tensors(sites.fit(tmp_path, resume=True))
    for snapshot in sorted((tmp_path / "run" / "snapshots").iterdir())[1:]:
        shutil.rmtree(snapshot)
    torch.testing.assert_close(read_model(str(tmp_path / "run"))["state_dict"], trained, check_dtype=False)


def test_a_run_with_a_removed_outer_optimizer_is_exported(tmp_path, monkeypatch):
    zipfile.ZipFile(scripts.archive("0.8.0_scaled_nesterov")).extractall(tmp_path)
    monkeypatch.setenv("DOPT_SECRET", sites.SECRET)
    expected, model = json.loads((tmp_path / "model.json").read_text()), read_model(str(tmp_path / "run"))
    assert model["step"] == expected["step"]
    torch.testing.assert_close([model["state_dict"]], tensors([expected["weights"]]), check_dtype=False)


@pytest.mark.parametrize("name", fine_tunes.SITES)
def test_fine_tunes_of_the_release_with_the_same_rule_continue_to_its_weights(name, tmp_path):
    zipfile.ZipFile(fine_tunes.FILES_OF_SITES["0.8.0"]).extractall(tmp_path)
    expected = json.loads((tmp_path / "weights.json").read_text())[name]
    found = sites.fit(tmp_path / name, resume=True, **fine_tunes.SITES[name])
    torch.testing.assert_close(tensors(found), tensors(expected), rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", fine_tunes.SITES)
def test_fine_tunes_of_an_earlier_rule_continue_by_that_of_today(name, tmp_path):
    zipfile.ZipFile(fine_tunes.FILES_OF_SITES["0.7.0"]).extractall(tmp_path)
    by_earlier_rule, _ = tensors(json.loads((tmp_path / "weights.json").read_text())[name])
    first, second = tensors(sites.fit(tmp_path / name, resume=True, **fine_tunes.SITES[name]))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    distance = max((first[key] - by_earlier_rule[key]).abs().max() for key in first)
    assert 1e-4 < distance < 0.1


def test_its_export_is_the_model_of_its_newest_round(tmp_path, monkeypatch):
    zipfile.ZipFile(sites.FILE).extractall(tmp_path)
    monkeypatch.setenv("DOPT_SECRET", sites.SECRET)
    model, saved = read_model(str(tmp_path / "run")), torch.load(tmp_path / "a" / "last.ckpt")["state_dict"]
    assert model["step"] == 16
    floats = [name for name, value in saved.items() if value.is_floating_point()]
    torch.testing.assert_close([model["state_dict"][name] for name in floats], [saved[name] for name in floats])


def test_a_hosted_run_of_format_2_is_exported_and_continued(tmp_path):
    zipfile.ZipFile(hosted.FILE).extractall(tmp_path)
    expected, model = json.loads((tmp_path / "model.json").read_text()), read_model(str(tmp_path / "run"))
    assert model["step"] == expected["step"]
    torch.testing.assert_close([model["state_dict"]], tensors([expected["weights"]]))

    run = Run(plans.slow_link(), expected["step"] + 20, tensors=small, starts=100)  # the stored starts have low tokens
    for file in filter(Path.is_file, (tmp_path / "run").rglob("*")):
        run.bucket.write(file.relative_to(tmp_path / "run").as_posix(), file.read_bytes())
    site = run_virtually(run.site(0))
    assert site.skipped >= expected["step"]
    assert site.head.reached == run.steps
    # Releases before format 8 pass the stored keys to the constructor of their records.
    assert run.records[-1]["update_lightning_dopt"] == log.FORMAT


def test_another_plan_is_refused_and_leaves_an_earlier_run_as_it_was(tmp_path):
    zipfile.ZipFile(hosted.FILE).extractall(tmp_path)
    before = (tmp_path / "run" / log.RUN).read_bytes()
    plan = plans.slow_link(outer=Nesterov(0.5, 0.5))
    with pytest.raises(ValueError, match="the plan differs from the run's"):
        asyncio.run(joining.enter(FolderStore(tmp_path / "run"), SiteOptions("a"), plan, print))
    assert (tmp_path / "run" / log.RUN).read_bytes() == before


def test_a_machine_is_refused_if_one_of_an_earlier_release_closes_its_rounds(monkeypatch):
    encode = log.Record.encode
    monkeypatch.setattr(log.Record, "encode", lambda record: encode(replace(record, is_of_earlier_release=True)))
    with pytest.raises(ValueError, match="still closes the rounds; stop that machine and update it"):
        run_virtually(Run(plans.slow_link(4), 8).site(0))


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("format2_script", scripts.Regression),
        ("format3", scripts.Regression),
        ("format3_compiled", scripts.Compiled),
        ("format4", scripts.Regression),
        ("format4_target", scripts.WithTarget),
        ("format5", scripts.Regression),
        ("format5_target", scripts.WithTarget),
        ("format6", scripts.Regression),
        ("format6_target", scripts.WithTarget),
        ("0.7.0", scripts.Regression),
        ("format7", scripts.Regression),
        ("format7_target", scripts.WithTarget),
        ("format8", scripts.Regression),
        ("format8_target", scripts.WithTarget),
        ("0.10.0", scripts.Regression),
    ],
)
def test_a_hosted_script_is_exported_and_resumes_from_its_machines_checkpoints(name, make, tmp_path):
    zipfile.ZipFile(scripts.archive(name)).extractall(tmp_path)
    expected, model = json.loads((tmp_path / "model.json").read_text()), read_model(str(tmp_path / "objects"))
    assert model["step"] == expected["step"]
    torch.testing.assert_close([model["state_dict"]], tensors([expected["weights"]]), check_dtype=False)

    host, other = hosted_scripts.hosted(partial(scripts.script, make=make), tmp_path, slower=2)
    for outcome in (host, other):
        assert "Restored all states" in outcome.said
        assert outcome.batches[0].step >= expected["step"]
        assert outcome.result[1] == scripts.EPOCHS
        assert "script has changed" not in outcome.said
    torch.testing.assert_close(host.result[0], other.result[0], rtol=0, atol=0)
    assert ("is of an earlier release" in host.said + other.said) == (
        not name.startswith((f"format{log.FORMAT}", "0.10.0"))
    )
    manifest, records = stored_run(tmp_path / "objects")
    assert manifest["format"] == log.FORMAT
    assert records[-1].ends_run
    assert records[-1].usual is not None
    assert all(offer.data for record in records for offer in record.counted)


def test_the_epochs_of_an_earlier_run_divide_an_ordered_loader_from_now_on(tmp_path):
    zipfile.ZipFile(scripts.archive("format3_ordered")).extractall(tmp_path)
    outcomes = hosted_scripts.hosted(partial(scripts.script, is_ordered=True), tmp_path, slower=2)
    for outcome in outcomes:
        assert "Restored all states" in outcome.said
        assert "read the same batches" not in outcome.said
        assert outcome.result[1] == scripts.EPOCHS
        assert "machines with the same data" in outcome.said
        # Undivided, the run would have 120 steps.
        assert outcome.batches[-1].step < 80


def test_a_new_machine_takes_the_low_rank_layers_of_an_earlier_run(tmp_path):
    zipfile.ZipFile(scripts.archive("format5_low_rank")).extractall(tmp_path)
    shutil.rmtree(tmp_path / "machine1")
    host, new = hosted_scripts.hosted(partial(scripts.script, make=scripts.Factored), tmp_path)
    assert "Restored all states" not in new.said
    assert new.batches
    assert "net.1.a" in new.result[0]
    assert host.result[1] == new.result[1] == scripts.EPOCHS
    torch.testing.assert_close(host.result[0], new.result[0], rtol=0, atol=0)


@pytest.mark.parametrize("name", ["format3", "format4", "format5", "format6", "0.7.0", "format7", "format8"])
def test_stopped_fixed_ranks_continue_to_the_weights_of_their_release(name, machines, tmp_path):
    zipfile.ZipFile(scripts.archive(f"{name}_fixed_ranks")).extractall(tmp_path)
    assert len((tmp_path / "b" / "steps").read_text().splitlines()) < scripts.JOB["steps"]
    command("stop", [str(tmp_path / "a" / "dopt_run"), "--undo"])
    results_of([machines.host(2, scripts.JOB), machines.join("b", scripts.JOB)])
    assert len((tmp_path / "b" / "steps").read_text().splitlines()) == scripts.JOB["steps"]
    expected = json.loads((tmp_path / "weights.json").read_text())
    torch.testing.assert_close(tensors([scripts.exported(tmp_path / "b")]), tensors([expected]), rtol=0, atol=1e-5)
