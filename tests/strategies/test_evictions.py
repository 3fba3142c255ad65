"""Two real torchruns stand for the pods of the example for Kubernetes, and each is evicted in turn."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_dopt import SlowLinkStrategy
from lightning_dopt_command.system import guard
from tests.support.broken import Processes
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.trainer_tools import Regressor, flat, regression, trainer

EVICTIONS = {5: "1", 21: "0"}
"""The pod that is evicted after each step."""
STEPS = 48
LIMIT = 240.0


class Job(Regressor):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.signaled = threading.Event()
        signal.signal(signal.SIGTERM, lambda *_: self.signaled.set())

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_batch_end(self, *_: Any) -> None:
        with (self.folder / f"steps{self.global_rank}").open("a") as steps:
            print(self.global_step, file=steps)
        if EVICTIONS.get(self.global_step) == os.environ.get("POD", "none"):
            os.kill(os.getppid(), signal.SIGTERM)
            while not self.signaled.is_set():
                time.sleep(0.01)


def train(folder: Path) -> None:
    seed_everything(0, verbose=False)
    last = ModelCheckpoint(folder, save_last=True, save_top_k=0, every_n_train_steps=1000)
    made = trainer(SlowLinkStrategy(4), 1, num_nodes=2, max_epochs=3, callbacks=[last], limit_val_batches=0)
    module = Job(folder)
    made.fit(module, DataLoader(regression(128).dataset, 4, shuffle=True, num_workers=1), ckpt_path="last")
    torch.save(flat(module), folder / f"end{made.global_rank}")


def start_pod(pod: int, port: int, folder: Path) -> Forked:
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--max-restarts=100", "--rdzv-backend=c10d"]
    command += [f"--rdzv-endpoint=127.0.0.1:{port}", "--local-addr=127.0.0.1", "--monitor-interval=0.1"]
    command += [f"--rdzv-conf=is_host={int(pod == 0)}", __file__, str(folder)]
    environment = os.environ | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "POD": str(pod)}
    with (folder / f"pod{pod}.log").open("a") as log:
        return Forked(command, environment, folder, log, log, start_new_session=True)


def as_node(rank: int, n: int, port: int) -> dict[str, str]:
    return {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "NODE_RANK": str(rank)}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(2 * LIMIT)
def test_a_job_that_loses_each_node_in_turn_ends_as_if_it_had_not(tmp_path: Path) -> None:
    calm = tmp_path / "calm"
    calm.mkdir()
    port = free_port()
    pods = {pod: start_pod(pod, port, tmp_path) for pod in range(2)}
    try:
        with Processes(lambda rank: train(calm), environment=as_node) as undisturbed:
            undisturbed.join(LIMIT)
        deadline = time.monotonic() + LIMIT
        # An indexed Job replaces each pod that fails, and none that has succeeded.
        while True:
            statuses = {pod: each.poll() for pod, each in pods.items()}
            has_trained = bool(list(tmp_path.glob("end*")))
            if has_trained and None not in statuses.values():
                break
            logs = "\n".join(log.read_text()[-3000:] for log in tmp_path.glob("*.log"))
            assert has_trained or 0 not in statuses.values(), logs
            assert time.monotonic() < deadline, logs
            if not has_trained:
                pods |= {pod: start_pod(pod, port, tmp_path) for pod, status in statuses.items() if status}
            time.sleep(0.05)
    finally:
        for each in pods.values():
            if each.poll() is None:
                guard.kill(each.pid)
    for pod in range(2):
        assert (tmp_path / f"pod{pod}.log").read_text().count("has stopped the run") == len(EVICTIONS)
    for rank in range(2):
        assert (tmp_path / f"steps{rank}").read_text().split() == [str(step + 1) for step in range(STEPS)]
        assert torch.equal(torch.load(tmp_path / f"end{rank}"), torch.load(calm / f"end{rank}"))


if __name__ == "__main__":
    train(Path(sys.argv[1]))
