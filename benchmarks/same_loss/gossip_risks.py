"""``python -m benchmarks.same_loss.gossip_risks``: the final loss of ``fast_gossip`` where it might do harm, beside ``gossip``.

A user who changes only the name keeps the learning rate, so both methods have the same. Stored runs are not repeated.
"""

from __future__ import annotations

import functools
import math
import re
import warnings
from dataclasses import dataclass, replace
from typing import Any

import timm
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.same_loss import jobs
from benchmarks.same_loss.jobs import JOBS, MACHINES, WARMUP, Job
from benchmarks.second_machine.jobs import Batch, _file
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED

FILE = tables.RESULTS / "gossip_risks.json"
METHODS = {"gossip": dopt.plans.gossip(order="awc"), "fast_gossip": dopt.plans.fast_gossip(order="awc")}
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_FREQUENT = 500


@dataclass(frozen=True)
class Risk:
    """A job with a cosine decay to zero. With ``own_classes``, each machine draws from a quarter of the sorted samples."""

    job: Job
    lr: float
    steps: int = 240
    sgd: bool = False
    own_classes: bool = False


class _InBfloat16(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.model = JOBS["llama"].model().bfloat16()

    def forward(self, tokens: Tensor) -> Tensor:
        return self.model(tokens).float()


def _pretrained() -> nn.Module:
    """The first two stages of a trained ResNet-18, with a new head."""
    net: Any = timm.create_model("resnet18.a1_in1k", pretrained=True)
    stages = [net.conv1, net.bn1, net.act1, net.maxpool, net.layer1, net.layer2]
    return nn.Sequential(*stages, nn.Flatten(), nn.Linear(512, 10))


@functools.cache
def _word_pieces() -> tuple[Tensor, Tensor]:
    """Return the ids that occur in Tiny Shakespeare, the most frequent first, and the text as positions in them."""
    from transformers import AutoTokenizer

    text = _file("tinyshakespeare/input.txt").read_text()
    tokens = torch.tensor(AutoTokenizer.from_pretrained(ENCODER)(text, verbose=False)["input_ids"])
    ids, positions, counts = tokens.unique(return_inverse=True, return_counts=True)
    order = counts.argsort(descending=True, stable=True)
    return ids[order], order.argsort()[positions]


@functools.cache
def _next_pieces() -> tuple[Batch, Batch]:
    """Twelve word pieces, and the next one if it is frequent."""
    windows = _word_pieces()[1].unfold(0, 13, 1)
    windows = windows[windows[:, -1] < _FREQUENT]
    training, validation = windows.tensor_split([len(windows) * 9 // 10])
    validation = validation[::16]
    return (training[:, :-1], training[:, -1]), (validation[:, :-1], validation[:, -1])


class _PretrainedEncoder(nn.Module):
    """The first two layers of a trained BERT, with the rows of its table that the text needs, and a new head."""

    def __init__(self) -> None:
        from transformers import AutoModel

        super().__init__()
        self.encoder = AutoModel.from_pretrained(ENCODER, num_hidden_layers=2, add_pooling_layer=False).train()
        rows = self.encoder.get_input_embeddings().weight.detach()[_word_pieces()[0]]
        self.encoder.set_input_embeddings(nn.Embedding.from_pretrained(rows, freeze=False))
        self.head = nn.Linear(rows.shape[1], _FREQUENT)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.encoder(tokens).last_hidden_state[:, -1])


_FINE_TUNE = replace(JOBS["convnet"], model=_pretrained)
_TEXT_FINE_TUNE = replace(JOBS["convnet"], model=_PretrainedEncoder, data=_next_pieces)
RISKS = {
    "Llama": Risk(JOBS["llama"], 4e-3),
    "Llama at four times the rate": Risk(JOBS["llama"], 16e-3),
    "Llama at a tenth of the rate": Risk(JOBS["llama"], 4e-4),
    "the same for longer": Risk(JOBS["llama"], 4e-4, steps=1000),
    "Llama with weights in bfloat16": Risk(replace(JOBS["llama"], model=_InBfloat16), 4e-3),
    "recommender": Risk(JOBS["recommender"], 4e-2),
    "ConvNet with SGD": Risk(JOBS["convnet"], 0.1, sgd=True),
    "ConvNet with own classes": Risk(JOBS["convnet"], 4e-3, own_classes=True),
    "ConvNet with own classes and SGD": Risk(JOBS["convnet"], 0.1, sgd=True, own_classes=True),
    "pretrained ResNet": Risk(_FINE_TUNE, 2e-3, steps=100),
    "pretrained ResNet at a small rate": Risk(_FINE_TUNE, 5e-5, steps=100),
    "pretrained BERT": Risk(_TEXT_FINE_TUNE, 5e-4, steps=100),
    "pretrained BERT at a small rate": Risk(_TEXT_FINE_TUNE, 1e-4, steps=100),
}


class _Module(jobs.Module):
    def __init__(self, risk: Risk) -> None:
        super().__init__(risk.job, risk.lr)
        self.risk = risk

    def _share_of_rate(self, step: int) -> float:
        return min(1.0, (step + 1) / WARMUP) * (1 + math.cos(math.pi * step / self.risk.steps)) / 2

    def configure_optimizers(self) -> Any:
        (optimizer,), _ = super().configure_optimizers()
        if self.risk.sgd:
            optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.9)
        decay = torch.optim.lr_scheduler.LambdaLR(optimizer, self._share_of_rate)
        return [optimizer], [{"scheduler": decay, "interval": "step"}]


class _OwnClasses(jobs.Data):
    def train_dataloader(self) -> DataLoader:
        assert self.trainer is not None
        training, _ = self.job.data()
        own = training[1].argsort().chunk(MACHINES)[self.trainer.global_rank]
        return jobs._loader(training, own[torch.randint(len(own), (self.trainer.max_steps, self.job.batch_size))])


def train(risk: Risk, plan: dopt.Plan) -> dict[str, Any]:
    """Return the final validation loss, and whether the run has warned of different data or of the outer step."""
    data = (_OwnClasses if risk.own_classes else jobs.Data)(risk.job, 1)
    options = {"gradient_clip_val": 1.0, "use_distributed_sampler": False}
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        result = dopt.compare(
            functools.partial(_Module, risk),
            data,
            {"method": plan},
            ranks=MACHINES,
            seeds=[1],
            steps=risk.steps,
            validations=1,
            trainer=options,
            progress=False,
        )
    warns = any(re.search("different data|outer_step", str(each.message)) for each in said)
    return {"loss": round(result.trials[0].curve[-1]["loss"], 4), "warns": warns}


def _cell(run: dict[str, Any]) -> str:
    return f"{run['loss']:.3f}" + (", with a warning" if run["warns"] else "")


def table() -> tables.Table:
    """The stored losses."""
    runs = whole_runs.read(FILE)
    rows = [
        [title, risk.steps, f"{risk.lr:g}", *(_cell(runs[f"{title}: {name}"]) for name in METHODS)]
        for title, risk in RISKS.items()
    ]
    columns = ["job", "steps", "learning rate", *(f'`"{name}"`' for name in METHODS)]
    return tables.Table(columns, rows, "python -m benchmarks.same_loss.gossip_risks", SIMULATED, "one seed")


def main() -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for title, risk in RISKS.items():
        for name, plan in METHODS.items():
            key = f"{title}: {name}"
            if key not in whole_runs.read(FILE):
                run = train(risk, plan)
                whole_runs.keep(FILE, {key: run})
                print(f"{key}: {_cell(run)}", flush=True)
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])


if __name__ == "__main__":
    main()
