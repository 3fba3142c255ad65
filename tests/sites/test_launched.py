"""The default strategy in a process that has the variables of ``dopt host`` and ``dopt join``."""

from __future__ import annotations

import time

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import main
from lightning_dopt.sites.model import read_model
from tests.support.trainer_tools import Regressor, regression, trainer

pytestmark = pytest.mark.slow


@pytest.fixture
def launched(tmp_path, monkeypatch):
    monkeypatch.setenv("DOPT_DIR", str(tmp_path))
    monkeypatch.setenv("DOPT_STORE", str(tmp_path / "objects"))
    monkeypatch.setenv("DOPT_SITE", "home")
    return tmp_path


def test_the_same_script_trains_the_hosted_run(launched):
    module = Regressor()
    trainer("slow_link", 1, max_steps=12).fit(module, regression())
    stored = read_model(str(launched / "objects"))
    assert stored["step"] == 12
    torch.testing.assert_close(stored["state_dict"], dict(module.state_dict()), rtol=0, atol=0)
    assert (launched / "joined").exists()


def test_options_of_the_rounds_and_of_the_machine_keep_their_meaning(launched):
    strategy = dopt.SlowLinkStrategy(16, bits=1, within=4, timeout=90, offload=True, buffers="average")
    assert strategy.between == plans.slow_link(16, bits=1)
    assert (strategy.site_options.name, strategy.site_options.timeout) == ("home", 90)


@pytest.mark.parametrize("option", [{"evaluate": "local"}, {"buffers": "local"}, {"on_lost_peer": "continue"}])
def test_an_option_for_fixed_ranks_is_refused(launched, option):
    with pytest.raises(ValueError, match=f"{next(iter(option))}=.*remove it under `dopt host`"):
        dopt.SlowLinkStrategy(**option)


@pytest.mark.parametrize("name", ["diloco", "gossip", "sharded", "pipeline", "zeroth_order"])
def test_a_strategy_that_would_train_alone_is_refused(launched, name):
    with pytest.raises(ValueError, match=r'^\w+Strategy: cannot join the run .* use strategy="slow_link"'):
        trainer(name, 1, max_steps=2).fit(Regressor(), regression())


@pytest.mark.parametrize("name", ["auto", "ddp", "diloco"])
def test_dopt_fit_refuses_every_other_strategy_in_one_line(launched, monkeypatch, capsys, name):
    monkeypatch.chdir(launched)
    model = "--model lightning.pytorch.demos.boring_classes.BoringModel"
    with pytest.raises(SystemExit, match="2"):
        main(f"fit {model} --trainer.strategy {name} --trainer.devices 1 --trainer.max_steps 2".split())
    assert "Strategy: cannot join the run of `dopt host`" in capsys.readouterr().err.splitlines()[-1]


def test_only_the_address_of_the_launchers_run_is_accepted(launched, monkeypatch):
    monkeypatch.chdir(launched)
    assert dopt.SiteStrategy("objects/").url == "objects/"
    with pytest.raises(ValueError, match=r"url='s3://bucket/run'\): is not the run of `dopt host`"):
        dopt.SiteStrategy("s3://bucket/run")
    model = Regressor()
    with pytest.raises(ValueError, match=r"attach\(url='other'\): is not the run of `dopt host`"):
        dopt.attach(model, torch.optim.SGD(model.parameters(), 0.1), url="other")
    monkeypatch.setenv("DOPT_STORE", "s3://bucket/run/")
    assert dopt.SiteStrategy("s3://bucket/run").url == "s3://bucket/run"


def test_a_subclass_is_refused_since_its_methods_would_be_lost(launched):
    class Own(dopt.SlowLinkStrategy):
        pass

    with pytest.raises(ValueError, match="Own: derive it from SiteStrategy"):
        Own()


def test_a_second_machine_reads_the_samples_that_the_first_has_left(launched, monkeypatch):
    class Reader(Regressor):
        def on_train_batch_start(self, batch, batch_idx):
            seen.extend(batch[0][:, 0].tolist())

    seen, data = [], regression()
    batches = len(data)
    trainer("slow_link", 1, max_steps=batches - 2).fit(Reader(), data)
    monkeypatch.setenv("DOPT_SITE", "rented")
    monkeypatch.setenv("DOPT_DIR", str(launched / "rented"))
    (launched / "rented").mkdir()
    trainer(dopt.SiteStrategy(pace=False), 1, max_steps=batches).fit(Reader(), data)
    assert sorted(seen) == sorted(data.dataset.tensors[0][:, 0].tolist())


@pytest.mark.parametrize("launcher_was_first", [True, False])
def test_a_machine_that_comes_after_the_end(launched, monkeypatch, launcher_was_first):
    before, first, second = time.time() - 1, Regressor(), Regressor()
    trainer("slow_link", 1, max_steps=4).fit(first, regression())
    monkeypatch.setenv("DOPT_SITE", "rented")
    monkeypatch.setenv("DOPT_DIR", str(launched / "rented"))
    monkeypatch.setenv("DOPT_STARTED", repr(before if launcher_was_first else time.time()))
    (launched / "rented").mkdir()
    if launcher_was_first:
        with pytest.warns(UserWarning, match="has nothing to train, and returns the run's model"):
            trainer("slow_link", 1, max_steps=4).fit(second, regression())
        torch.testing.assert_close(second.state_dict(), first.state_dict())
    else:
        with pytest.raises(ValueError, match=r"has nothing to train; .* --dir for a new run"):
            trainer("slow_link", 1, max_steps=4).fit(second, regression())
    assert (launched / "rented" / "joined").exists() == launcher_was_first  # a restart would be refused again
