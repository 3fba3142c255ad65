"""Which backend connects GPUs, and to which of them a group is bound."""

from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.environments import LightningEnvironment

import lightning_dopt as dopt
from lightning_dopt.comm import groups
from lightning_dopt.engine.side_stream import has_streams
from lightning_dopt.loops import startup
from tests.support.versions import needs_torch

THIRD = torch.device("cuda", 2)


@pytest.fixture
def third_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: THIRD.index)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)


@needs_torch("2.7", "device_id of a new group")
@pytest.mark.parametrize(("backend", "device"), [("nccl", THIRD), ("cpu:gloo,cuda:nccl", THIRD), ("gloo", None)])
def test_a_group_with_nccl_names_the_current_gpu(third_gpu, backend, device):
    assert groups.binding(backend) == {"device_id": device}


@needs_torch("2.7", "device_id of a new group")
def test_attach_binds_the_default_group(third_gpu, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with mock.patch.object(dist, "init_process_group") as connect, mock.patch.object(startup, "rendezvous"):
        startup.connect_ranks(THIRD, timedelta(seconds=1), dopt.plans.gossip())
    assert connect.call_args.kwargs["device_id"] == THIRD


@pytest.mark.parametrize(("has_nccl", "taken"), [(False, "gloo"), (True, None)])
def test_gpus_take_gloo_where_torch_has_no_nccl(monkeypatch, has_nccl, taken):
    gpus = [torch.device("cuda", index) for index in range(2)]
    strategy = dopt.GossipStrategy(parallel_devices=gpus, cluster_environment=LightningEnvironment())
    monkeypatch.setattr(dist, "is_nccl_available", lambda: has_nccl)
    strategy.set_world_ranks()
    assert strategy.process_group_backend == taken


def test_the_streams_of_mps_are_not_taken_for_those_of_cuda(monkeypatch):
    monkeypatch.setattr(torch.mps, "Stream", type("Stream", (), {}), raising=False)
    assert not has_streams(torch.device("mps"))
    assert has_streams(THIRD)
