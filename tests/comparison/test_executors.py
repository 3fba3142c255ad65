"""Runs in other processes give the same curves, and a killed worker loses only its own."""

import multiprocessing
import os
import signal
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt.comparison import RayExecutor
from tests.support.compared import Data, Net, compared
from tests.support.local_ray import run_with_ray

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
RATES = [0.1, 0.2, 0.4]


def assert_survives_a_kill(folder, **workers):
    class Killed(Net):
        def training_step(self, batch, batch_idx):
            if self.global_step == 1 and self.global_rank == 0:
                starts = len(list(folder.glob(f"{self.lr}-*")))
                (folder / f"{self.lr}-{starts}").touch()
                if (self.lr, starts) == (0.2, 0):
                    os.kill(os.getpid(), signal.SIGKILL)
            return super().training_step(batch, batch_idx)

    assert compared("gossip", Killed, lr=RATES, **workers).trials == compared("gossip", lr=RATES).trials
    assert sorted(file.name for file in folder.glob("0.*")) == ["0.1-0", "0.2-0", "0.2-1", "0.4-0"]


def test_processes_of_this_machine(tmp_path):
    with pytest.warns(UserWarning, match=r"has died.*lr=0\.2"):
        assert_survives_a_kill(tmp_path, jobs=2)


def test_a_loader_may_have_workers():
    data = (DataLoader(TensorDataset(Data().features, Data().labels), 6, num_workers=1),) * 2
    assert compared(data=data, jobs=2).trials == compared(data=data).trials


def test_ray_ends_a_worker_that_had_a_gpu():
    pytest.importorskip("ray")
    assert RayExecutor(num_gpus=1)._task._max_calls == 1


def test_a_pool_of_the_standard_library():
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        assert compared(seeds=3, executor=pool).trials == compared(seeds=3).trials
        with pytest.raises(ValueError, match="'accuracy'"):
            compared(metric="acuracy", mode="max", executor=pool)


def test_a_cluster_of_ray(tmp_path):
    run_with_ray(__name__, tmp_path)


if __name__ == "__main__":
    import ray

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short:  # the paths of Ray's sockets are limited
        small = {"num_cpus": 2, "num_gpus": 0, "object_store_memory": 80 * 2**20}
        ray.init(address="local", include_dashboard=False, _node_ip_address="127.0.0.1", _temp_dir=short, **small)
        try:
            assert_survives_a_kill(Path(sys.argv[1]), executor=RayExecutor())
        finally:
            ray.shutdown()
