"""All simulated ranks on the mock GPU."""

import pytest

from lightning_dopt import plans
from tests.support.compared import Net, curve
from tests.support.device_tools import DEVICE, MARKS, device_ranks

pytestmark = MARKS


@pytest.fixture(scope="module")
def device():
    yield from device_ranks(__name__)


class Placed(Net):
    def __init__(self):
        super().__init__(norm=True, momentum=0.5)
        self.layers[3].p = 0.0  # a device has other random numbers

    def validation_step(self, batch):
        super().validation_step(batch)
        self.log("on_host", float(batch[0].is_cpu))


def curves(place, method):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("torch.distributed.is_initialized", lambda: False)  # the ranks of this fixture have a group
        return [curve(method, Placed, ranks=4, steps=10, partition="dirichlet", device=on) for on in ("cpu", DEVICE)]


@pytest.mark.parametrize("method", ["gossip", "compressed_ddp", "slow_link", plans.fedavg(2, 0.5, counts="data")])
def test_a_device_gives_the_curve_of_the_cpu(device, method):
    ((on_cpu, on_device),) = device.run(curves, 1, DEVICE, method)
    for one, other in zip(on_cpu, on_device, strict=True):
        assert (one.pop("on_host"), other.pop("on_host"), other["real_ranks"]) == (1, 0, 0)
        assert one == pytest.approx(other, rel=1e-3)
