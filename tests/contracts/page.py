"""Writes the page "Works as with DDP" of the documentation from the table."""

# ruff: noqa: E501  rows of tables cannot be broken

from __future__ import annotations

from pathlib import Path

from tests.contracts import promises, rows  # noqa: F401  (they fill the table)
from tests.contracts.exceptions import refusal, warning
from tests.contracts.subjects import SUBJECTS
from tests.contracts.table import ROWS

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "works_as_with_ddp.md"

HEAD = """# Compatibility with DDP

A strategy does what DDP does, refuses in one line, or warns when the difference arises. It takes the same steps, calls the same hooks
and logs the same names, and all ranks end with one model. An exact mean of gradients, `"pipeline"`, `"sharded"` and `"tensor_parallel"`
end with DDP's model. Names that only give `ReplicaStrategy` a plan, such as `"powersgd"`, are not listed one by one.

`tests/contracts` checks this for {count} uses of hooks, callbacks, optimizers, modules, loaders and checkpoints. The tables below list all
exceptions among them. Most have one of three causes:

* A strategy that splits the model cannot give your code all weights.
* A method with its own update rule restricts optimizers, clipping and gradient masks.
* Asynchronous ranks have no common step. So they also do not resume bit for bit.

`"elastic_diloco"` is tested there with one worker, and `"sites"` with one machine.
"""

EXCEPTIONS = """
## Refused uses

| use | refused by |
|---|---|
{refused}
## Uses with a warning

| strategies | use | the warning says |
|---|---|---|
{different}"""

TAIL = """
## Hosted runs

A hosted run follows [its own principles](hosted_scripts.md), and is tested with the ordinary uses on two machines.
It also calls `on_save_checkpoint` when it saves for a restart. With gradient accumulation it can take a few steps more or fewer than DDP.

| callback | under `dopt host`, `dopt join` or at a bucket |
|---|---|
| `LowRank`, `LocalLearning`, `Progress` | work as on fixed ranks |
| `BackwardLens`, `FlowSharpness`, `Lojasiewicz`, `CommReport` | measure on each machine what they measure on rank 0 |
| `GradientReport` | measures each machine's gradients, and says that it has not compared the machines |
| `LeakageAudit` | attacks the machine's uploads. With several devices it attacks the gradients between them, and says so |
| `RunStatus` | is not needed, since machines report to the store |
| `CommHealth` | compares the devices of one machine and says so. It is refused with one device; use `dopt status` |
| `AdaptiveBatch`, `ClientErrors`, `DifferentialPrivacy`, `Mergeability`, `RestartPoints`, `Teleport`, and `LowRank` with ReLoRA or Grass | are refused before the first step, because they need all replicas at one step |

## Written weights

Your code may write trained weights between two optimizer steps, as for a rollback or to restart dead codes. All ranks must do so.

| strategies | after a write |
|---|---|
| plans with an outer optimizer, compressed changes or a delay, also between nodes, pipelines, sites and elastic workers | results in flight are dropped, the next round is an uncompressed average, and outer momentum and error feedback start again |
| `fast_gossip`, `outer_step=True`, `noloco` | each replica forgets its progress and outer momentum, without a message |
| compressed gradients | error feedback starts again, in the buckets that were mostly written |
| compressed gossip | the mean of the replicas stays as written, and each differs from it by the codec's error |
| `async_local` | the weights replace the hub's at the end of the phase; writes in two phases in a row get a warning |
| `async_gossip`, `a2cid2`, `dadao` | a warning, unless the write is in `on_validation_end` |
| corrections that remember weights, such as `scaffold`; `relay_sgd`; changes or delays between neighbors | a warning |
| all others | nothing is needed |

The following changes are mistaken for training, so an outer step amplifies them:

* A constraint that follows each step, such as a clamp, if it changes the weights by at most ten times the size of a step.
* A write that covers less than a row or a column, or is less than twice the size of a step. This applies only if it goes through `.data`, or comes within 16 steps of another in-place operation.
* A write in `on_before_optimizer_step`, except under `fast_gossip`, `outer_step=True` and compressed gradients.
* A write in the forward pass, if the run has pipeline stages, shards, corrections or an optimizer of another package.

On a sharded weight, write `p[k] = x`: `p[k].zero_()` changes only a copy that torch has gathered, and is not noticed.

## Patches

Signal handlers and the types that `torch.load(weights_only=True)` takes are as they were after the import and after `fit`, except that
it takes this package's components. The package's own loads of messages and checkpoints also take paths and NumPy's values.
These patches remain:

| from | patch | acts on |
|---|---|---|
| an import before Lightning's, until the first use | `torch.load`, Lightning's registry of strategies | our components and names, which complete the import |
| the import | Lightning's `saving.pl_load` | `load_from_checkpoint` of this package's checkpoints and of folders of shards |
| the import | `_CheckpointConnector._select_ckpt_path` | fits under `dopt host` and `dopt join`, where it notices a forgotten strategy. An entry point of Lightning imports the package there |
| the import | `_check_config_and_set_final_flags` of the other Lightning package | its Trainers with our strategies, which are told what to import first |
| the first strategy | `_CheckpointConnector._select_ckpt_path`, `resume_start` | this package's strategies: ranks agree on the checkpoint |
| the first fit or `attach` | `torch.distributed.Work.wait` | blocking collectives, which are timed for the last line of a run |
| the first fixed ranks under `dopt host` or `dopt join` | how `torch.distributed` encodes objects and creates groups | the whole process: nothing is unpickled, and groups across machines use gloo |
| the first `SiteStrategy` | `BatchSizeFinder.setup`, `_check_scale_batch_size_configuration` | hosted machines with one device, which may search for a batch size |
| the first `SlowLinkStrategy`, `SiteStrategy` or `FabricStrategy` | `_check_config_and_set_final_flags` of Lightning's connectors | these strategies, which Lightning would [refuse on MPS](systems.md#apples-mps) |
| the first `ShardedStrategy` | `DTensor.item`, `__float__`, `__int__`, `__bool__`, `data`, `__setitem__` | its modules: numbers are those of whole weights; `p.data = x` and `p[k] = x` reach the shards |
| a split by tensor or experts | DTensor's rule for `detect_anomaly` | calls that torch would refuse |
| a split of fused matrices | how distributed checkpoints save and load a DTensor | strided shards on a mesh of one dimension |

## Public projects

Two processes, and the strategy as the only changed line (`make projects` trains them again). Numbers are errors or losses: less
is better.

| project | `ddp` | `compressed_ddp` | `local_sgd` | `gossip` |
|---|---|---|---|---|
| neuralforecast: NHITS forecasts air passengers, error in thousands | 27.0 | 27.2 | 27.0 | 27.0 |
| scvi-tools: SCVI embeds blood cells, ELBO | 1,664 | 1,698 | 1,702 | 1,695 |
| chemprop: a message passing network learns log P, error | 0.78 | 0.72 | 0.72 | 0.72 |

Other seeds change the second line by 300, the same way for all strategies. scvi-tools shares the data between processes only if
the strategy's name contains "ddp" or it is an object,
so give it `dopt.GossipStrategy()`, not `"gossip"`.

Five more projects also save and load their models in their own ways, and the loaded model must answer as the trained one.
These are single short runs, with one learning rate for all strategies, so they show that it works and rank nothing.

| project | steps | `ddp` | `gossip` | `compressed_ddp` | `slow_link` |
|---|---|---|---|---|---|
| DeepForest: RetinaNet finds trees, loss | 10 | 2.63 | 2.63 | 2.63 | 2.67 |
| PINA: a network solves Poisson's equation, loss | 320 | 8.23 | 8.59 | 8.18 | 1.04 |
| mlcolvar: an autoencoder, loss | 250 | 0.042 | 0.043 | 0.043 | 0.035 |
| RecTools: SASRec, hit rate (more is better) | 80 | 0.73 | 0.50 | 0.74 | 0.88 |
| TorchUncertainty: a packed ensemble, accuracy (more is better) | 110 | 0.88 | 0.88 | 0.88 | 0.89 |

`make projects` also trains three projects under `dopt host` and `dopt join`, on two CPU machines over loopback. In one run each,
both machines had the same result, and passed [the self-check](self_check.md).

| project | `ddp` | `slow_link`, hosted |
|---|---|---|
| anomalib: STFPM finds stains on generated images, F1 score (more is better) | 1.00 | 1.00 |
| scvi-tools: as above | 1,664 | 1,503 |
| sentence-transformers: static embeddings match the halves of docstrings, mean reciprocal rank (more is better) | 0.508 | 0.504 |
"""


def _names(names):
    return ", ".join(f"`{name}`" for name in dict.fromkeys(names))


def page() -> str:
    """The text of the page."""
    refusing, differing = {}, {}
    for name, row in ROWS.items():
        if names := _names(subject.name for subject in SUBJECTS.values() if refusal(name, subject) is not None):
            refusing.setdefault(names, []).append(row.text)
    for subject in SUBJECTS.values():
        for name, row in ROWS.items():
            if (words := warning(name, subject)) is not None:
                differing.setdefault((row.text, f"... {words} ..."), []).append(subject.name)
    refused = "".join(f"| {'; '.join(uses)} | {names} |\n" for names, uses in refusing.items())
    different = "".join(f"| {_names(names)} | {use} | {why} |\n" for (use, why), names in differing.items())
    return HEAD.format(count=len(ROWS)) + EXCEPTIONS.format(refused=refused, different=different) + TAIL


if __name__ == "__main__":
    PAGE.write_text(page())
