"""Changing only the strategy: names, the options that come along from DDP, clipping, and the last checkpoint."""

import inspect
import os
from importlib.util import find_spec

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.nn.parallel import DistributedDataParallel

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.strategies import METHODS
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

OF_DDP = {
    name: parameter.default
    for kind in (DDPStrategy, DistributedDataParallel)
    for name, parameter in inspect.signature(kind.__init__).parameters.items()
    if parameter.default is not parameter.empty
}
WORKER = {"workers": 2, "worker": 0, "lighthouse": "http://127.0.0.1:1"}
NEEDED = {
    "SiteStrategy": {"url": "/run"},
    "BilevelStrategy": {"plan": dopt.bilevel.dsoba()},
    "ElasticStrategy": {"plan": plans.diloco(), **WORKER},
    "ElasticDiLoCoStrategy": WORKER,
}
OWN_STEPS = {"demo": {}, "distributed_lion": {}, "one_bit_adam": {"dense_steps": 2}, "dion": {"rank": 2}}


def test_only_methods_that_need_an_argument_have_no_name():
    assert plans.published().keys() - set(METHODS) == {"dipaco", "local_gda"}


@pytest.mark.parametrize("name", METHODS)
def test_a_name_means_the_method_with_its_defaults(name):
    assert trainer(name, devices=4).strategy.plan == plans.published()[name]()


@pytest.mark.parametrize("name", [name for name in dopt.__all__ if name.endswith("Strategy")])
def test_a_strategy_takes_all_options_of_ddp_or_says_why_not(name):
    def make(**options):
        return getattr(dopt, name)(**NEEDED.get(name, {}), **options)

    if "Elastic" in name and find_spec("torchft") is None:
        pytest.skip("needs torchft")
    if name != "FabricStrategy":  # its base class has other names
        make(**OF_DDP)
    make(find_unused_parameters=True, static_graph=True, bucket_cap_mb=100, timeout=None)
    with pytest.raises(ValueError, match=rf"^{name}\(ddp_comm_hook=.*powersgd"):
        make(ddp_comm_hook=print)


def test_buffers_that_ddp_would_not_broadcast_stay_local():
    class Custom(dopt.GossipStrategy):
        def __init__(self, **options):
            super().__init__("ring", **options)

    assert Custom(broadcast_buffers=False).buffer_policy == "local"
    assert Custom(broadcast_buffers=True).buffer_policy == "average"
    assert Custom(broadcast_buffers=False, forward_sync_buffers=True).buffer_policy == "average"


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2])
def test_the_clipping_of_the_trainer_is_that_of_the_method(nodes, tmp_path):
    def train(plan, steps=4, start=None, **options):
        module = Regressor(optimizer=adam)
        made = trainer(dopt.ReplicaStrategy(plan), num_nodes=nodes, max_steps=steps, **options)
        made.fit(module, regression(64), ckpt_path=start)
        made.save_checkpoint(tmp_path / f"{steps}.ckpt")
        return flat(module)

    def job(rank):
        os.environ.update(NODE_RANK=str(rank // 2), LOCAL_RANK=str(rank % 2))
        for name, options in OWN_STEPS.items():
            plan = getattr(plans, name)(**options)
            wanted = train(getattr(plans, name)(clip=0.05, **options))
            train(plan, steps=2, gradient_clip_val=0.05)
            assert torch.equal(train(plan, start=tmp_path / "2.ckpt", gradient_clip_val=0.05), wanted), name
            assert not torch.equal(train(plan), wanted), name
        with pytest.raises(ValueError, match="gradient_clip_val"):
            train(plans.demo(clip=1.0), gradient_clip_val=2.0)

    on_ranks(job, 2 * nodes)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "is_final"), [("gossip", True), ("compressed_ddp", True), ("slow_link", False)])
def test_which_checkpoint_holds_the_final_model(name, is_final, tmp_path):
    """The reference on checkpoints says the same."""

    def job(_):
        module = Regressor(optimizer=adam)
        made = trainer(name, max_epochs=4, callbacks=[ModelCheckpoint(tmp_path, "during")])
        made.fit(module, regression())
        made.save_checkpoint(tmp_path / "after.ckpt")
        return flat(module)

    final = on_ranks(job)[0]
    assert torch.equal(flat(Regressor.load_from_checkpoint(tmp_path / "after.ckpt")), final)
    assert torch.equal(flat(Regressor.load_from_checkpoint(tmp_path / "during.ckpt")), final) == is_final
