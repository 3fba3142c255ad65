"""A worker dies, and the launcher starts a run again that ends as if it had not."""

from __future__ import annotations

import os
import re
import sys

import pytest
import torch

from tests.loops.jobs import fit_epochs
from tests.support import forked
from tests.support.local_ray import run_with_ray
from tests.support.ports import free_port
from tests.support.repository import ROOT
from tests.support.trainer_tools import on_ranks

pytestmark = pytest.mark.slow

SETUP = """
import os, signal, sys, torch
import lightning_dopt

rank, dies = int(os.environ["RANK"]), sys.argv[1] == "dies" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
torch.manual_seed(rank)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
steps, taken = 1010, []


def loss(step):
    if dies and rank == 1 and step == 1005:
        os.kill(os.getpid(), signal.SIGKILL)
    taken.append(step)
    return (model(torch.randn(4, 4)) - 1).square().mean()
"""


def test_torchrun_starts_the_loop_of_the_guide_again(tmp_path):
    page = (ROOT / "docs/guides/other_loops.md").read_text()
    block = next(each for each in re.findall(r"```python no-run\n(.*?)```", page, re.DOTALL) if "run.resume" in each)
    block = block.replace('"slow_link"', "dopt.plans.slow_link(4)")  # rounds that follow the link depend on times
    script = f"{SETUP}\n{block}\ntorch.save((model.state_dict(), taken[0]), f'{{rank}}.pt')"
    script = script.replace("1010", "20").replace("1005", "15").replace("1000", "6")
    for way in ("whole", "dies"):
        (tmp_path / way).mkdir()
        (tmp_path / way / "train.py").write_text(script)
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--max-restarts=1"]
        place = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--local-addr=127.0.0.1"]
        environment = os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        forked.run([*torchrun, *place, "train.py", way], tmp_path / way, environment)
    whole, _ = torch.load(tmp_path / "whole/0.pt")
    for rank in range(2):
        again, first = torch.load(tmp_path / f"dies/{rank}.pt")
        assert first == 12
        assert all(torch.equal(again[name], whole[name]) for name in whole)


@pytest.mark.timeout(900)
def test_ray_train_starts_a_trainer_again(tmp_path):
    run_with_ray("tests.loops.ray_job", tmp_path)
    for rank, (whole, _) in enumerate(on_ranks(lambda rank: fit_epochs())):
        again, first = torch.load(tmp_path / f"{rank}.pt")
        assert first == 11
        assert torch.equal(again, whole)
