"""The patterns of manual optimization on two nodes of two devices, with different data on each node, beside DDP."""

from dataclasses import dataclass
from functools import cached_property, partial

import torch
from torch.nn.functional import cosine_similarity

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from tests.support import manual_modules
from tests.support.nodes import LastWeights, listening, place
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.sweeps.cases import STRATEGIES
from tests.sweeps.harness import CRASHES, NO_CONTROL, REFUSED, WORKS, WRONG, in_eight_bits

CONTROL = "ddp_find_unused_parameters_true"
METHODS = (*STRATEGIES, "pooled")
EPOCHS = 3
# The names would fit their rounds to the load of the machine.
FIXED = {"slow_link": partial(dopt.SlowLinkStrategy, 4), "pooled": partial(dopt.PooledStrategy, 4)}
REFUSALS = {
    # Its steps depend on the loss, which differs between ranks.
    "WithLBFGS": METHODS,
    # These take steps that pooled would have to replace, and cannot.
    "WithOwnOptimizer": ("pooled",),
    "ByHand": ("pooled",),
}


@dataclass
class Pattern:
    kind: type
    methods: tuple = METHODS


def cases():
    return {name: Pattern(kind) for name, kind in manual_modules.PATTERNS.items()}


def fit(kind, method):
    """Return for each rank its weights after the last batch, its final weights, and what it has said."""

    def job(rank):
        place(rank, 2)
        module = kind()
        last = LastWeights()
        strategy = FIXED[method]() if method in FIXED else method
        made = trainer(strategy, 2, num_nodes=2, max_epochs=EPOCHS, use_distributed_sampler=False, callbacks=[last])
        try:
            with listening() as lines, in_eight_bits():
                made.fit(module, manual_modules.own_data(rank))
        except RefusalError as error:
            return str(error)
        return last.weights, {name: p.detach() for name, p in module.named_parameters()}, "\n".join(lines)

    return on_ranks(job, 4, timeout=200)


class OwnTrial:
    def __init__(self, case):
        self.case = case

    @cached_property
    def _control(self):
        return fit(self.case.kind, CONTROL)[0][1]

    def verdict(self, method):
        try:
            control = self._control
        except AssertionError as error:
            return NO_CONTROL, str(error)
        try:
            ranks = fit(self.case.kind, method)
        except AssertionError as error:
            return CRASHES, str(error)
        if isinstance(ranks[0], str):
            return REFUSED if method in REFUSALS.get(self.case.kind.__name__, ()) else CRASHES, ranks[0]
        fault = self._fault(method, ranks, control)
        return (WRONG, fault) if fault else (WORKS, "")

    def _fault(self, method, ranks, control):
        start = self.case.kind()
        last = [weights for weights, _, _ in ranks]
        if not (torch.equal(last[0], last[1]) and torch.equal(last[2], last[3])):
            return "the devices of a node differ"
        apart = (last[0] - last[2]).norm() / (last[0] - flat(start)).norm()
        if apart > (0.0 if method == "adaptive_ddp" else 0.4):
            return f"the nodes are {apart:.2f} of their way apart"
        if any("have different weights" in said for _, _, said in ranks):
            return "the safety net has warned"
        final = ranks[0][1]
        for part, network in start.named_children():
            first = dict(network.named_parameters(part))
            ours, theirs = (
                torch.cat([(end[name] - first[name]).flatten() for name in first]) for end in (final, control)
            )
            if method == "adaptive_ddp" and (ours - theirs).norm() > 0.05 * theirs.norm():
                return f"{part} is {(ours - theirs).norm() / theirs.norm():.2f} of its way from DDP's"
            if not cosine_similarity(ours, theirs, 0) > 0.3:
                return f"{part} has moved with a cosine of {cosine_similarity(ours, theirs, 0):.2f} to DDP's way"
        return ""
