"""``python -m tests.loops.ray_job FOLDER``: the job of the guide on a local Ray cluster, where worker 1 dies once."""

from __future__ import annotations

import os
import signal
import sys
import tempfile
from contextlib import nullcontext
from pathlib import Path

import ray
import ray.train.lightning as ray_lightning
import torch
from lightning.pytorch import Callback
from ray.train import FailureConfig, RunConfig, ScalingConfig, get_checkpoint
from ray.train.torch import TorchTrainer

from tests.loops.jobs import fit_epochs


class Dies(Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_rank == 1 and trainer.global_step == 13:
            ray.train.get_all_reported_checkpoints()  # waits: Ray registers a checkpoint some time after its report
            os.kill(os.getpid(), signal.SIGKILL)


def train(config):
    checkpoint = get_checkpoint()
    callbacks = [ray_lightning.RayTrainReportCallback(), *([] if checkpoint else [Dies()])]
    options = {"devices": "auto", "plugins": [ray_lightning.RayLightningEnvironment()], "enable_checkpointing": False}
    with checkpoint.as_directory() if checkpoint else nullcontext() as folder:
        path = folder and f"{folder}/checkpoint.ckpt"
        found = fit_epochs(ray_lightning.prepare_trainer, path, callbacks, **options)
    torch.save(found, f"{config['folder']}/{os.environ['RANK']}.pt")


if __name__ == "__main__":
    out = Path(sys.argv[1])
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short:  # the paths of Ray's sockets are limited
        small = {"num_cpus": 3, "num_gpus": 0, "object_store_memory": 80 * 2**20}
        ray.init(address="local", include_dashboard=False, _node_ip_address="127.0.0.1", _temp_dir=short, **small)
        try:
            run = RunConfig(storage_path=str(out / "runs"), failure_config=FailureConfig(max_failures=1))
            scaling = ScalingConfig(num_workers=2)
            TorchTrainer(train, train_loop_config={"folder": str(out)}, scaling_config=scaling, run_config=run).fit()
        finally:
            ray.shutdown()
