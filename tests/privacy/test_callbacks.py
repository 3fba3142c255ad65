"""Each callback of the package is allowed in a private run by name, or refused, wherever its file lies."""

from types import SimpleNamespace

import pytest

from lightning_dopt import callbacks
from lightning_dopt.lightning import Callback, LightningModule, SingleDeviceStrategy
from lightning_dopt.privacy.checks import check_trainer
from lightning_dopt.privacy.senders import Senders

ALLOWED = (
    "AdaptiveBatch CommHealth CommReport DifferentialPrivacy LeakageAudit LowRank Mergeability Progress RestartPoints"
    " RunStatus"
)
PUBLIC = [kind for kind in vars(callbacks).values() if isinstance(kind, type) and issubclass(kind, Callback)]


def check(kind):
    trainer = SimpleNamespace(strategy=SingleDeviceStrategy(), callbacks=[object.__new__(kind)], precision_plugin=None)
    check_trainer(trainer, LightningModule())


@pytest.mark.parametrize("kind", PUBLIC, ids=lambda kind: kind.__name__)
@pytest.mark.parametrize("module", [None, "mine", "lightning_dopt.recipes.mine"])
def test_a_callback_and_its_subclasses(kind, module):
    given = kind if module is None else type("Custom", (kind,), {"__module__": module})
    if kind.__name__ in ALLOWED.split():
        check(given)
    else:
        with pytest.raises(ValueError, match=f"{kind.__name__} works on the samples"):
            check(given)


def test_a_new_callback_is_refused_in_any_folder():
    assert {"GradientReport", "Teleport", "ClientErrors", *ALLOWED.split()} <= {kind.__name__ for kind in PUBLIC}
    with pytest.raises(ValueError, match="New works on the samples"):
        check(type("New", (Callback,), {"__module__": "lightning_dopt.elsewhere"}))
    check(type("New", (Callback,), {"__module__": "lightning_dopt.recipes.mine"}))


@pytest.mark.parametrize(
    "folder", ["privacy.audit", "contrib", "strategies.sharded.split", "strategies.pipeline.runtime"]
)
def test_only_the_strategies_of_private_runs_may_send(folder):
    senders = Senders(SimpleNamespace(validating=False, sanity_checking=False), is_public=lambda name: False)
    senders.has_samples = True

    def frame(module):
        return SimpleNamespace(f_globals={"__name__": f"lightning_dopt.{module}"}, f_code=check.__code__)

    senders._check(frame("strategies.replica.strategy"))
    with pytest.raises(ValueError, match="sends something to other ranks without noise"):
        senders._check(frame(f"{folder}.any"))
