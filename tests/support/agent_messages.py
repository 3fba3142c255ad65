"""Cases of messages between agents."""

from __future__ import annotations

import itertools

import torch
from torch import nn

from lightning_dopt import compress
from lightning_dopt.contrib.messages import MACTAS, FixedGraph, Handshake, LearnedGraph, Messages

BATCH, AGENTS, WIDTH = 11, 3, 16
CODECS = {
    "none": None,
    "fp16": compress.FP16(),
    "int4": compress.Int4(),
    "int8 in blocks": compress.Int8(4),
    "ragged blocks": compress.Int4(5),
    "stochastic": compress.Int8(stochastic=True),
    "two signs": compress.Sign(bits=2),
    "top": compress.TopK(0.25),
    "random": compress.RandK(0.25),
    "noise": compress.GaussianNoise(0.1),
}


def learned(**options):
    graph = LearnedGraph(AGENTS, 1, **options)
    nn.init.normal_(graph.logits)
    return graph


CHOICES = {
    "all": lambda: None,
    "fixed": lambda: FixedGraph([[0, 1, 1], [0, 0, 0], [0, 1, 0]]),
    "who": lambda: Handshake(WIDTH, 4, 8, when=False),
    "when": lambda: Handshake(WIDTH, 4, 8, threshold=0.34),
    "graph": learned,
    "gate": lambda: learned(gate=WIDTH),
}


def values(dtype=torch.float32):
    return torch.randn(BATCH, AGENTS, WIDTH, generator=torch.Generator().manual_seed(1)).to(dtype)


def by_kind(ledger):
    return {label: entry.bytes for label, entry in ledger.entries.items()}


@torch.no_grad()
def all_cases(world=None, device="cpu", codecs=CODECS):
    """For each case the output of a second call, and the bytes of both."""
    results = {}
    cases = [*itertools.product(codecs, [*CHOICES, "mactas"], [torch.float32]), ("none", "when", torch.float64)]
    for codec, choice, dtype in cases:
        torch.manual_seed(0)
        layer = MACTAS(WIDTH, 2, 2, CODECS[codec]) if choice == "mactas" else Messages(CODECS[codec], CHOICES[choice]())
        layer.to(device, dtype).eval()
        own = (values(dtype) if world is None else values(dtype)[:, world.rank, None]).to(device)
        before = 0 if world is None else world.ledger.bytes
        layer(own, world=world)
        output = layer(own, world=world)
        ledger = getattr(layer, "messages", layer).ledger
        assert world is None or world.ledger.bytes - before == ledger.bytes
        results[codec, choice, dtype] = (output if choice == "mactas" else output.messages).cpu(), by_kind(ledger)
    return results


def assert_equal_forms(by_rank, on_axis):
    for case, (output, sent) in on_axis.items():
        joined = torch.cat([rank[case][0] for rank in by_rank], 1)
        torch.testing.assert_close(joined, output, msg=lambda text, case=case: f"{case}: {text}")
        assert {label: sum(rank[case][1][label] for rank in by_rank) for label in by_rank[0][case][1]} == sent, case
