"""Time and memory of a round of FedAvg with ten drawn clients, in ``compare``, in a plain loop and in pfl.

Each client has 600 random images of MNIST's size, and trains McMahan's 2NN for one epoch in batches of ten. From 100 clients on,
they share 60,000 images. Each cell is measured in a new process. pfl needs an interpreter that has it: ``--pfl PYTHON``.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

DRAWN = 10
BATCH = 10
ROUNDS = 8
LR = 0.1
Train = Callable[[TensorDataset, list[Tensor], Callable[[], None]], None]
"""Gets the images, the samples of each client, and a function to call in each step."""


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU(), nn.Linear(200, 10))


def plain() -> Train:
    def train(data: TensorDataset, parts: list[Tensor], tick: Callable[[], None]) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), LR)
        server = {name: value.clone() for name, value in model.state_dict().items()}
        for _ in range(ROUNDS):
            mean = {name: torch.zeros_like(value) for name, value in server.items()}
            for client in torch.randperm(len(parts))[:DRAWN]:
                model.load_state_dict(server)
                for images, labels in DataLoader(Subset(data, parts[client].tolist()), BATCH, shuffle=True):
                    tick()
                    optimizer.zero_grad()
                    cross_entropy(model(images), labels).backward()
                    optimizer.step()
                for name, value in model.state_dict().items():
                    mean[name].add_(value, alpha=1 / DRAWN)
            server = mean

    return train


def ours() -> Train:
    import lightning_dopt as dopt
    from recipes.papers.vision.mcmahan import TwoLayers

    def train(data: TensorDataset, parts: list[Tensor], tick: Callable[[], None]) -> None:
        class Module(TwoLayers):
            def training_step(self, batch: list[Tensor]) -> Tensor:
                tick()
                return super().training_step(batch)

        loaders = (DataLoader(data, BATCH, shuffle=True), DataLoader(Subset(data, range(BATCH)), BATCH))
        plan = dopt.plans.fedavg(len(parts[0]) // BATCH, DRAWN / len(parts))
        options = {
            "rounds": ROUNDS,
            "seeds": 1,
            "validations": 1,
            "metric": "accuracy",
            "mode": "max",
            "progress": False,
        }
        dopt.compare(Module, loaders, {"FedAvg": plan}, ranks=len(parts), partition=parts, **options)

    return train


def pfl() -> Train:
    from pfl.aggregate.simulate import SimulatedBackend
    from pfl.algorithm.base import NNAlgorithmParams
    from pfl.algorithm.federated_averaging import FederatedAveraging
    from pfl.data.dataset import Dataset
    from pfl.data.federated_dataset import FederatedDataset
    from pfl.data.sampling import get_user_sampler
    from pfl.hyperparam import NNEvalHyperParams, NNTrainHyperParams
    from pfl.model.pytorch import PyTorchModel

    def train(data: TensorDataset, parts: list[Tensor], tick: Callable[[], None]) -> None:
        model = network()

        def loss(images: Tensor, labels: Tensor) -> Tensor:
            tick()
            return cross_entropy(model(images), labels.long())

        def own(client: int) -> Dataset:
            return Dataset(data[parts[client][torch.randperm(len(parts[client]))]])

        model.loss = loss
        model.metrics = lambda *_, **__: {}
        clients = FederatedDataset(own, get_user_sampler("random", list(range(len(parts)))))
        FederatedAveraging().run(
            NNAlgorithmParams(ROUNDS, evaluation_frequency=ROUNDS + 1, train_cohort_size=DRAWN, val_cohort_size=0),
            SimulatedBackend(clients, None),
            PyTorchModel(model, torch.optim.SGD, torch.optim.SGD(model.parameters(), 1.0)),
            NNTrainHyperParams(local_num_epochs=1, local_learning_rate=LR, local_batch_size=BATCH),
            NNEvalHyperParams(None),
        )

    return train


WAYS = {"plain loop": plain, "pfl": pfl, "`dopt.compare`": ours}


def megabytes(field: str) -> float:
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(status[field].split()[0]) * 1024 / 1e6


def measure(way: str, clients: int) -> tuple[float, float, float]:
    """Return the processor seconds before the first step and of a round, and the peak memory above imports and data."""
    torch.set_num_threads(1)
    train = WAYS[way]()
    torch.optim.SGD(network().parameters())  # the first optimizer imports much of torch
    data = TensorDataset(torch.rand(60_000, 784), torch.randint(10, (60_000,)))
    parts = (list(torch.arange(len(data)).split(600)) * 10)[:clients]
    ticks: list[float] = []
    memory = megabytes("VmRSS")
    began = time.process_time()
    with contextlib.redirect_stdout(io.StringIO()):
        train(data, parts, lambda: ticks.append(time.process_time()))
    steps = DRAWN * len(parts[0]) // BATCH
    assert len(ticks) == ROUNDS * steps
    seconds = statistics.median(end - start for start, end in pairwise(ticks[::steps]))
    return ticks[0] - began, seconds, megabytes("VmHWM") - memory


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pfl", default=sys.executable, help="a Python with pfl")
    parser.add_argument("--one", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.one:
        print(json.dumps(measure(options.one[0], int(options.one[1]))))
        return
    from benchmarks import tables

    rows = []
    for clients in (10, 100, 1000):
        found = {}
        for way in WAYS:
            command = [options.pfl if way == "pfl" else sys.executable, "-m", __spec__.name, "--one", way, str(clients)]
            start, found[way], memory = json.loads(subprocess.check_output(command))
            ratio = found[way] / found["plain loop"]
            rows.append([f"{clients:,}", way, f"{found[way]:.2f}", f"{ratio:.2f}", f"{start:.1f}", f"{memory:.0f}"])
            print(*rows[-1], flush=True)
    columns = [
        "clients",
        "",
        "seconds of a round",
        "against the plain loop",
        "seconds before the first step",
        "added MB",
    ]
    spread = f"the median of {ROUNDS - 1} rounds of one run"
    table = tables.Table(columns, rows, f"python -m {__spec__.name}", "one CPU core, processor time", spread)
    (tables.RESULTS / "compare_clients.json").write_text(json.dumps(vars(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
