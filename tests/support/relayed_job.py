"""A user's script for ``relayed_ranks.py``: it trains with each strategy of its options, and writes ``result.json``."""

import hashlib
import json
import os
import subprocess
import sys
import time
import warnings
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_dopt as dopt
from lightning_dopt.processes import pauses, save_times, stop_signal
from lightning_dopt_command.relay import client

given = {"steps": 6, "nodes": 1, "devices": 1, "accelerator": "cpu", "lr": 0.05} | json.loads(sys.argv[1])
result = {}
warnings.showwarning = lambda message, *_: print(message, flush=True)  # a fork inherits the recorder of pytest
if given["accelerator"] == "far":
    import tests.support.pretended_gpu  # noqa: F401
    from tests.support import forked

    subprocess.Popen = forked._started  # the further ranks need not import torch
if "faults" in given:
    # The run saves as often as it can, and looks for `dopt stop` after each step.
    pauses.SHORTEST = save_times.USUAL = pauses._LOOK_SECONDS = 0.0
    save_times.COST = 1e9
if given.get("impatient"):
    # Only a signal makes the run save, and any step takes longer than a rank's patience after Ctrl-C.
    pauses.SHORTEST = save_times.USUAL = 1e6
    save_times.SaveTimes.is_due = False
    stop_signal.INTERRUPT_PATIENCE = 0.0


def network():
    return nn.Sequential(*(nn.Sequential(nn.Linear(24, 24), nn.Tanh()) for _ in range(3)))


def loader():
    inputs = torch.randn(given.get("samples", 120), 24)
    return DataLoader(TensorDataset(inputs, inputs.roll(1, 1).tanh()), 12, shuffle=True)


@dataclass
class Settings:
    width: int


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.save_hyperparameters({"settings": {"width": given.get("width", 24)}, "seed": given.get("seed", 0)})
        self.model = network()

    def training_step(self, batch):
        return nn.functional.mse_loss(self.model(batch[0]), batch[1])

    def configure_optimizers(self):
        if "zero" in given:
            from torch.distributed.optim import ZeroRedundancyOptimizer

            note = nn.Tanh() if given["zero"] == "object" and self.global_rank else None
            group = {"params": list(self.parameters()), "note": note}
            return ZeroRedundancyOptimizer([group], torch.optim.SGD, lr=given["lr"], momentum=0.5)
        is_plain = isinstance(self.trainer.strategy, dopt.ZerothOrderStrategy)
        return torch.optim.SGD(self.parameters(), given["lr"], momentum=0.0 if is_plain else 0.5)


class TwoLevels(dopt.BilevelModule):
    lower_lr = upper_lr = 0.1

    def __init__(self):
        super().__init__()
        self.model = network()
        self.decay = nn.Parameter(torch.zeros(()))

    def upper_parameters(self):
        return [self.decay]

    def upper_loss(self, batch):
        return nn.functional.mse_loss(self.model(batch[0]), batch[1])

    def lower_loss(self, batch):
        return self.upper_loss(batch) + self.decay.exp() * self.model[0][0].weight.square().mean()


def before_step(name, step):
    """Note the step, and have the fault that is planned for it, once."""
    with open("steps", "a") as file:
        print(name, step, file=file)
    fault = given.get("faults", {}).get(f"{name} {step}")
    if fault is None or Path(f"{name} {step}").exists():
        return
    Path(f"{name} {step}").touch()
    print("fault:", fault, flush=True)
    if fault == "error":
        raise RuntimeError("a passing error")
    if fault == "kill":
        os.kill(os.getpid(), 9)
    while not (client.ask("is_stopped") or Path("continue").exists()):
        time.sleep(0.05)


class Observer(Callback):
    def __init__(self, name):
        self.name = name

    def on_train_batch_start(self, trainer, *_):
        before_step(self.name, trainer.global_step)
        if given.get("backends"):
            groups = dist.distributed_c10d._world.pg_group_ranks
            result[f"{self.name} backends"] = [
                [list(ranks), dist.get_backend(g)] for g, ranks in groups.items() if dist.get_rank() in ranks
            ]


def fit(name):
    module, data = Regression(), loader()
    if name == "tensor_parallel":
        module.model = nn.Sequential(nn.Linear(24, 24), nn.Tanh(), nn.Linear(24, 24))
    if name == "sparkle":
        module, data = TwoLevels(), {"lower": data, "upper": loader()}
    made = {
        "powersgd": lambda: dopt.ReplicaStrategy(dopt.plans.powersgd(2)),
        "gradients": lambda: dopt.ReplicaStrategy(dopt.Sync(what="gradients")),
        "tolerant": lambda: dopt.GossipStrategy(on_lost_peer="continue"),
        "nccl": lambda: dopt.GossipStrategy(process_group_backend="nccl"),
        "diloco": lambda: dopt.ReplicaStrategy(dopt.plans.diloco(3, within=given["devices"])),
    }
    if name.endswith("_parallel"):
        from tests.contracts.subjects import SUBJECTS

        SUBJECTS[name].adapt(module)
        made[name] = SUBJECTS[name].make
        made["sequence_parallel"] = lambda: SUBJECTS[name].make(size=3)
    Trainer(
        strategy=made[name]() if name in made else name,
        accelerator=given["accelerator"],
        devices=given["devices"],
        num_nodes=given["nodes"],
        max_steps=given["steps"],
        callbacks=[Observer(name)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **given.get("trainer", {}),
    ).fit(module, data)
    return module


class Validated(Regression):
    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch), sync_dist=True)


class Overfitting(Regression):
    def validation_step(self, batch):
        self.log("val_loss", 1.0 + abs(self.current_epoch - 1), sync_dist=True)


def overfit(name):
    """The logger takes a new folder at each start, in which Lightning would forget the best checkpoint."""
    module, saver = Overfitting(), ModelCheckpoint(monitor="val_loss")
    module.hparams.settings = Settings(24)  # Lightning's loader refuses such a class
    options = {"devices": 1, "logger": CSVLogger("."), "enable_progress_bar": False, "max_epochs": 5}
    trainer = Trainer(strategy=name.split()[-1], accelerator="cpu", callbacks=[Observer(name), saver], **options)
    trainer.fit(module, loader(), loader())
    result[f"best of {name}"] = float(saver.best_model_score)
    return module


def usual_fit(name):
    """Stop early, and validate the best checkpoint, which only the first machine has."""
    module = Validated()
    callbacks = [
        Observer(name),
        ModelCheckpoint(monitor="val_loss"),
        EarlyStopping("val_loss", min_delta=9, patience=2),
    ]
    options = {"devices": 1, "num_nodes": given["nodes"], "logger": CSVLogger("."), "enable_progress_bar": False}
    trainer = Trainer(strategy="gossip", accelerator="cpu", max_epochs=9, callbacks=callbacks, **options)
    data = loader()
    held_out = DataLoader(data.dataset, 60)
    trainer.fit(module, data, held_out)
    result["best"] = [trainer.global_step, trainer.validate(module, held_out, ckpt_path="best", verbose=False)]
    return module


def plain_loop(name):
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), given["lr"], momentum=0.5)
    with dopt.attach(model, optimizer, "gossip") as run:
        torch.manual_seed(run.global_rank)
        run.resume("loop.ckpt")
        for step in run.steps(given["steps"]):
            before_step(name, step)
            model(torch.randn(4, 24)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    return model


def fabric_loop(name):
    strategy = dopt.FabricStrategy("gossip")
    fabric = Fabric(accelerator="cpu", devices=1, num_nodes=given["nodes"], strategy=strategy)
    fabric.launch()
    model = network()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), given["lr"]))
    for inputs, targets in fabric.setup_dataloaders(loader()):
        fabric.backward(nn.functional.mse_loss(model(inputs), targets))
        optimizer.step()
        optimizer.zero_grad()
    strategy.run.finish()
    return model


def transformers_loop(name):
    import transformers

    arguments = transformers.TrainingArguments("out", max_steps=1, use_cpu=True, report_to=[])
    trainer = transformers.Trainer(network(), arguments, train_dataset=[{"input": torch.zeros(24)}])
    dopt.attach_trainer(trainer, "gossip")
    trainer.train()
    return trainer.model


def long_transfer(name):
    """Rank 1 sends to rank 0 for longer than the timeout, while rank 2 only waits. Then rank 0 waits in vain."""
    model = network()
    timeout = timedelta(seconds=given["timeout"])
    with dopt.attach(model, torch.optim.SGD(model.parameters(), 0.1), "gossip", timeout=timeout) as run:
        began = time.monotonic()
        if run.global_rank < 2:
            transfer = dist.send if run.global_rank else dist.recv
            transfer(torch.zeros(given["bytes"], dtype=torch.uint8), 1 - run.global_rank)
        dist.barrier()
        result["seconds"] = time.monotonic() - began
    try:
        dist.recv(torch.zeros(1), (dist.get_rank() + 1) % 3)
    except RuntimeError as error:
        result["error"] = str(error)
    return model


def inspect_process():
    result["listens"] = sorted({c.laddr.ip for c in psutil.Process().net_connections() if c.status == "LISTEN"})
    result["gathered"] = [None] * dist.get_world_size()
    dist.all_gather_object(result["gathered"], {"rank": dist.get_rank()})
    try:
        dist.all_gather_object([None] * dist.get_world_size(), nn.Tanh())
    except TypeError as error:
        result["object"] = str(error)
    try:
        Trainer(strategy="gossip", devices=1, logger=False).fit(Regression(), loader(), ckpt_path="dopt_run/objects/x")
    except ValueError as error:
        result["checkpoint"] = str(error)


LOOPS = {"attach": plain_loop, "fabric": fabric_loop, "usual": usual_fit, "transformers": transformers_loop}
LOOPS |= {"long transfer": long_transfer, "overfit gossip": overfit, "overfit pipeline": overfit}
for name in given["strategies"]:
    torch.manual_seed(0)
    trained = LOOPS.get(name, fit)(name)
    weights = [each.to_local() if hasattr(each, "to_local") else each for each in trained.parameters()]
    result[name] = hashlib.sha256(b"".join(each.detach().cpu().numpy().tobytes() for each in weights)).hexdigest()
if given.get("inspects"):
    inspect_process()
if dist.get_rank() % given["devices"] == 0:
    Path("result.json").write_text(json.dumps(result | {"rank": dist.get_rank()}))
