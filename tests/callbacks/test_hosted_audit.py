"""In a hosted run, LeakageAudit attacks the messages that leave the machine."""

import warnings

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt.callbacks import CommHealth, LeakageAudit, leakage_audit
from tests.support.hosted_scripts import ddp, hosted
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


def test_exact_messages_of_one_sample_reveal_it_as_on_fixed_ranks(tmp_path):
    def script(machine):
        audit = LeakageAudit(8)
        strategy = dopt.SlowLinkStrategy(1, codec=dopt.Identity())
        machine.trainer([audit], strategy=strategy, max_steps=14).fit(Regressor(), regression(64, batch=1))
        return audit.finding

    fixed, _ = ddp(script, tmp_path / "fixed")
    for outcome in [fixed, *hosted(script, tmp_path / "hosted")]:
        assert outcome.result.advantage > 40


@pytest.mark.parametrize("options", [{}, {"sync_every": 4, "bits": 1}])
def test_the_attack_gets_the_message_and_the_batches_that_it_gets_on_fixed_ranks(tmp_path, monkeypatch, options):
    views = []
    attack = leakage_audit.audit

    def noted(module, loss, view, *args, **more):
        views.append(view)
        return attack(module, loss, view, *args, **more)

    def script(machine):
        strategy = dopt.SlowLinkStrategy(**options)
        trainer = machine.trainer([LeakageAudit(1, iterations=1)], strategy=strategy, max_steps=24)
        trainer.fit(Regressor(), iter(list(regression(128, seed=machine.number))))
        return views

    monkeypatch.setattr(leakage_audit, "audit", noted)
    expected, found = (run(script, tmp_path / run.__name__)[0].result[0] for run in (ddp, hosted))
    torch.testing.assert_close(vars(found), vars(expected))


def test_callbacks_that_cover_only_the_devices_of_one_machine_say_so(tmp_path):
    def job(rank):
        audit = LeakageAudit(4)
        fit = trainer(dopt.SiteStrategy(tmp_path), callbacks=[audit, CommHealth(window=2)], max_steps=7)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fit.fit(Regressor(), regression(64, batch=1))
        return audit.finding, " ".join(str(each.message) for each in caught)

    (finding, said), _ = on_ranks(job)
    assert finding.advantage > 40
    assert "LeakageAudit: audits the gradients between the devices of this machine" in said
    assert "CommHealth: compares only the devices of this machine" in said
