"""The group of a process that is alone gives the results of gloo with one rank."""

from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import Callback

import lightning_dopt as dopt
from lightning_dopt.comm import single
from tests.support.trainer_tools import Regressor, regression, trainer

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning")


def collectives():
    def values():
        return torch.arange(6.0).view(2, 3)

    found = [values() for _ in range(3)] + [torch.zeros(2, 3) for _ in range(6)]
    dist.all_reduce(found[0], dist.ReduceOp.MAX, async_op=True).get_future().wait()
    dist.broadcast(found[1], 0, dist.new_group([0]))
    dist.reduce(found[2], 0)
    dist.all_gather([found[3]], values())
    dist.all_gather_into_tensor(found[4], values())
    dist.gather(values(), [found[5]])
    dist.scatter(found[6], [values()])
    dist.reduce_scatter_tensor(found[7], values())
    dist.all_to_all_single(found[8], values())
    dist.barrier()
    objects, sent = [None], ["text"]
    dist.all_gather_object(objects, {"a": 1})
    dist.broadcast_object_list(sent)

    torch.manual_seed(0)
    layer = torch.nn.Linear(3, 2)
    torch.nn.parallel.DistributedDataParallel(layer)(values()).square().sum().backward()
    return [tensor.tolist() for tensor in (*found, layer.weight.grad)], objects, sent


@pytest.mark.slow
def test_all_collectives_and_ddp_have_the_results_of_gloo(tmp_path):
    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    expected = collectives()
    dist.destroy_process_group()
    single.connect(timedelta(seconds=10))
    assert single.is_active()
    assert collectives() == expected


@pytest.mark.slow
def test_a_machine_with_one_device_creates_no_gloo_group_and_no_port(tmp_path):
    class Backend(Callback):
        def on_train_batch_end(self, *_):
            self.name = dist.get_backend()

    callback = Backend()
    with (
        mock.patch("torch.distributed.distributed_c10d.ProcessGroupGloo", side_effect=AssertionError),
        mock.patch("torch.distributed.rendezvous._create_c10d_store", side_effect=AssertionError),
    ):
        fit = trainer(dopt.SiteStrategy(tmp_path / "run"), 1, max_steps=8, callbacks=[callback])
        fit.fit(Regressor(), regression(), regression())
    assert (callback.name, fit.global_step) == (single.BACKEND, 8)


@pytest.fixture
def apple():
    with (
        mock.patch("lightning.pytorch.accelerators.MPSAccelerator.is_available", return_value=True),
        mock.patch("lightning.fabric.accelerators.mps.MPSAccelerator.is_available", return_value=True),
    ):
        yield


@pytest.mark.parametrize("accelerator", ["mps", "auto"])
def test_slow_link_takes_one_mps_device_by_name_and_as_an_object(apple, tmp_path, accelerator):
    made = [trainer(dopt.SiteStrategy(tmp_path), 1, accelerator=accelerator)]
    made.append(Fabric(accelerator=accelerator, strategy=dopt.FabricStrategy(url=str(tmp_path)), devices=1))
    made += [trainer(strategy, 1, accelerator=accelerator) for strategy in ("slow_link", dopt.SlowLinkStrategy())]
    assert [each.strategy.root_device.type for each in made] == ["mps"] * 4
    with pytest.raises(ValueError, match="DDP family"):
        trainer(dopt.DiLoCoStrategy(), 1, accelerator=accelerator)
