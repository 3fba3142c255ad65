"""Every registered strategy, with what it needs to train the modules of the contract."""

from __future__ import annotations

import os
import uuid
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy, StrategyRegistry

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, adam, sgd
from tests.support.versions import SHARDS

EXACT = "exact mean"


def registered_names():
    """Return our names, without those that only give ``ReplicaStrategy`` a plan. Plans have tables of their own."""
    classes = {name.removesuffix("_notebook"): entry["strategy"] for name, entry in StrategyRegistry.items()}
    ours = {name for name, kind in classes.items() if kind.__module__.startswith(dopt.__name__)}
    return {name for name in ours if classes[name] is not dopt.ReplicaStrategy}


def unchanged(module):
    pass


@dataclass(frozen=True)
class Subject:
    """A strategy under the contract.

    Attributes:
        name: Its registered name.
        family: Strategies of a family refuse the same things.
        options: Besides those that the name sets.
        ranks: Their number.
        nodes: The machines that they are on.
        replicas: How many of them read different batches; ``None``: all.
        exact: Whether it takes the steps of DDP.
        repeatable: Whether a run gives the same bits every time.
        adapt: Changes a module into one of the kind that the strategy is for.
        optimizer: For rows that want one with a state, if the strategy takes that.
        needs: A package that it needs.
        around: Makes a context for each Trainer, which yields further options.
    """

    name: str
    family: str = "replicas"
    options: dict = field(default_factory=dict)
    ranks: int = 2
    replicas: int | None = None
    exact: bool = False
    repeatable: bool = True
    adapt: object = unchanged
    optimizer: object = adam
    needs: str | None = None
    around: object = lambda folder: nullcontext({})
    nodes: int = 1

    def make(self, **options):
        if self.name == "ddp":
            ddp = OneReplica if self.replicas == 1 else DDPStrategy
            return ddp(process_group_backend="gloo", find_unused_parameters=True, **options)
        entry = StrategyRegistry[self.name]
        return entry["strategy"](**entry["init_params"] | self.options | options)

    def skip_if_it_cannot_run(self):
        if self.needs is not None:
            pytest.importorskip(self.needs)
        if self.family in ("sharded", "tensor", "flexdemo") and SHARDS.args[0]:
            pytest.skip(SHARDS.kwargs["reason"])

    @property
    def peer(self):
        """DDP on as many ranks, with the same batches; with the same module where results are compared."""
        adapt = self.adapt if self.exact else unchanged
        return Subject(
            "ddp", "ddp", ranks=self.ranks, replicas=self.replicas, exact=True, adapt=adapt, nodes=self.nodes
        )


class OneReplica(DDPStrategy):
    """DDP with the same batches on all ranks, as in a pipeline."""

    @property
    def distributed_sampler_kwargs(self):
        return {"num_replicas": 1, "rank": 0}


class TwoLevels(dopt.BilevelModule):
    """A module's loss at both levels; the last parameter is the upper one."""

    def lower_loss(self, batch):
        return self.loss(batch)

    def upper_loss(self, batch):
        return self.loss(batch)

    def upper_parameters(self):
        return [p for p in self.parameters() if p.requires_grad][-1:]

    def level_batches(self, batch):
        return batch, batch

    def configure_optimizers(self):
        return [self.make(list(self.lower_parameters())), self.make(list(self.upper_parameters()))]


def with_two_levels(module):
    """Modules with steps or optimizers of their own stay as they are, and are refused."""
    own = ("training_step", "configure_optimizers", "optimizer_step")
    if all(getattr(type(module), name) is getattr(Regressor, name) for name in own) and module.decay is None:
        module.__class__ = type(type(module).__name__, (TwoLevels, type(module)), {})


def with_sgd(**settings):
    """Set options of a module's ``torch.optim.SGD``, unless it stands still."""

    def adapt(module):
        make = getattr(module, "make", None)

        def adapted(parameters):
            optimizer = make(parameters)
            for group in optimizer.param_groups:
                if type(optimizer) is torch.optim.SGD and group["lr"]:
                    group.update(settings)
            return optimizer

        if make is not None:
            module.make = adapted

    return adapt


def with_adam(module):
    """Adam in place of a module's ``torch.optim.SGD``; what stands still stays so."""
    make = getattr(module, "make", None)

    def adapted(parameters):
        optimizer = make(parameters)
        if type(optimizer) is not torch.optim.SGD:
            return optimizer
        return torch.optim.Adam([{"params": g["params"], "lr": g["lr"] / 5} for g in optimizer.param_groups])

    if make is not None:
        module.make = adapted


class Attends(torch.nn.Module):
    def forward(self, x):
        return x + 0.5 * torch.nn.functional.scaled_dot_product_attention(x, x, x)


def with_attention(module):
    """In training, the outputs of the first layer pass two blocks without weights, as a sequence."""
    first = next((part for part in module.modules() if isinstance(part, torch.nn.Linear)), None)
    if hasattr(module, "attention"):
        return
    module.attention = blocks = torch.nn.Sequential(Attends(), Attends())
    if first is not None:
        first.register_forward_hook(lambda _, x, y: blocks(y[..., None])[..., 0] if torch.is_grad_enabled() else y)


class Experts(torch.nn.Module):
    """Three experts for single numbers, stacked as in transformers."""

    num_experts = 3

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.tensor([0.5, -0.5, 0.2]).view(3, 1, 1))

    def forward(self, tokens, choices, weights):
        return (self.weight.flatten()[choices] * weights).sum(1, keepdim=True) * tokens.tanh()


def with_experts(module):
    """Each output of the first layer passes the expert for its value."""
    first = next((part for part in module.modules() if isinstance(part, torch.nn.Linear)), None)
    if hasattr(module, "experts"):
        return
    module.experts = Experts()

    def mix(_, x, y):
        if module.training and not torch.is_grad_enabled():  # hooks compare the network with a plain one
            return y
        tokens = y.reshape(-1, 1)
        choices = (tokens > -0.5).long() + (tokens > 0.5)
        return y + module.experts(tokens, choices, tokens.sigmoid()).view_as(y)

    if first is not None:
        first.register_forward_hook(mix)


def with_split_layers(module):
    """Name the first two linear layers of each plain network; a module without one gets two more before its network."""

    def name(net):
        first, second = [key for key, part in net.named_children() if isinstance(part, torch.nn.Linear)][:2]
        net.tensor_parallel_layers = {first: "colwise", second: "rowwise"}

    def configure_model(usual=module.configure_model):
        usual()
        if any(hasattr(part, "tensor_parallel_layers") for part in module.modules()):
            return
        kinds = (torch.nn.Linear, torch.nn.Tanh, torch.nn.Dropout)
        lists = [part for part in module.modules() if isinstance(part, torch.nn.Sequential)]
        plain = [net for net in lists if all(isinstance(part, kinds) for part in net)]
        if not plain:
            with torch.random.fork_rng():
                torch.manual_seed(0)
                module.before = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 4))
            module.net.register_forward_pre_hook(lambda _, args: module.before(args[0]))
        for net in plain or [module.before]:
            name(net)

    module.configure_model = configure_model


@contextmanager
def lighthouse(folder):
    os.environ.update(DOPT_HOST="localhost", RUST_LOG="error")
    from lightning_dopt.strategies.elastic.runtime.workers import Lighthouse

    with Lighthouse("127.0.0.1:0", 1, 60.0, 5.0, "localhost") as running:
        yield {"lighthouse": running.address}


def new_store(folder):
    """A store for each fit: a site that finds its run ended trains no more. tests/sites has runs of several sites."""
    return nullcontext({"url": f"{folder}.{uuid.uuid4().hex}"})


_SITE = {"plan": dopt.plans.diloco(2, outer_lr=1.0, outer_momentum=0.0, nesterov=False), "pace": False}
"""One site with these rounds takes the steps of DDP."""
_ROUNDS = {"sync_every": 3}
_STEPS = "own steps"
_ASYNC = {"family": "asynchronous", "repeatable": False}

SUBJECTS = {EXACT: Subject("compressed_ddp", options={"codec": dopt.Identity()}, exact=True)} | {
    subject.name: subject
    for subject in (
        Subject("diloco", options=_ROUNDS),
        Subject("local_sgd", options=_ROUNDS),
        Subject("slow_link", "overlapped", options=_ROUNDS),
        Subject("pooled", "pooled", {"sync_every": 2, "fragments": 1, "overlap": 1, "lr": 0.01}),
        Subject("gossip"),
        Subject("fast_gossip"),
        Subject("weighted_gossip"),
        Subject("compressed_ddp"),
        # The virtual link takes every run to a low rank at the same step.
        Subject("adaptive_ddp", options={"link": dopt.Link(mbit=0.001), "link_step_seconds": 0.1}),
        Subject("lo_fi"),
        Subject("demo", _STEPS, {"k": 4, "chunk": 4}),
        Subject("efficient_adam", "compressed steps"),
        Subject("distributed_lion", _STEPS),
        Subject("one_bit_adam", _STEPS, {"dense_steps": 2}, adapt=with_adam),
        Subject("dion", _STEPS, {"rank": 2}),
        Subject("async_gossip", **_ASYNC),
        Subject("a2cid2", **_ASYNC),
        Subject("async_local", options={"local_steps": 2}, **_ASYNC),
        Subject("dadao", "dadao", repeatable=False, optimizer=sgd, adapt=with_sgd(weight_decay=0.01)),
        Subject("dsoba", "bilevel", adapt=with_two_levels),
        Subject("sparkle", "bilevel", adapt=with_two_levels),
        # Workers are runs of their own, and rows wait for each other's files; tests/strategies/elastic has several workers.
        Subject(
            "elastic_diloco", "elastic", _ROUNDS | {"workers": 1, "worker": 0}, 1, needs="torchft", around=lighthouse
        ),
        Subject("sites", "sites", _SITE, exact=True, around=new_store),
        Subject("zeroth_order", "zeroth order", optimizer=sgd, adapt=with_sgd(lr=0.01)),
        Subject("pipeline", "pipeline", {"network": "net", "num_microbatches": 2}, replicas=1, exact=True),
        Subject("sequence_parallel", "sequence", {"blocks": "attention"}, replicas=1, exact=True, adapt=with_attention),
        Subject("sharded", "sharded", exact=True),
        Subject("tensor_parallel", "tensor", {"chunks": 2}, replicas=1, exact=True, adapt=with_split_layers),
        Subject("expert_parallel", "sharded", {"chunks": 2}, exact=True, adapt=with_experts),
        Subject("qsdp", "sharded"),
        Subject("zeropp", "sharded"),
        Subject("flexdemo", "flexdemo", {"node_size": 2}, ranks=4),
    )
}

_BY_MACHINE = {"within": "auto"}
ON_TWO_NODES = {
    f"{name} on two nodes": replace(SUBJECTS[name], options=SUBJECTS[name].options | options, ranks=4, nodes=2)
    for name, options in {
        **{
            name: {}
            for name in (
                EXACT,
                "gossip",
                "fast_gossip",
                "compressed_ddp",
                "adaptive_ddp",
                "demo",
                "slow_link",
                "pooled",
            )
        },
        "local_sgd": _BY_MACHINE,
    }.items()
}
"""Two nodes of two devices, where each node is one replica."""
