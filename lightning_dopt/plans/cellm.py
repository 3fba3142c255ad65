"""CELLM: federated LoRA that uploads and downloads only the largest entries of the adapters."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_flag, check_float
from lightning_dopt.compress import Codec, ErrorFeedback, Identity, TopK
from lightning_dopt.corrections import Correction, Download
from lightning_dopt.outer import Outer
from lightning_dopt.outer.adaptive import FedAdam
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.federated import client_topology, federated_averaging
from lightning_dopt.topology.node_weights import Counts


@method_options
def cellm(
    match: str = "*lora_*",
    sync_every: int = 20,
    up: float = 0.25,
    down: float = 0.25,
    outer: Outer | None = None,
    feedback: bool = True,
    fraction: float = 1.0,
    counts: Counts = None,
    seed: int = 0,
) -> Plan:
    """CELLM: federated training of LoRA adapters with sparse upload and download.

    Use it to fine-tune a large model over slow links. Each round starts from the largest entries of the common adapters. The
    adapters are trained densely, and the largest changes are sent.

    Freeze everything except the adapters (``requires_grad_(False)``): other trainable parameters that ``match`` does not
    select stay local to each rank. ``A`` and ``B`` are averaged separately, which is not the average of their products. The
    default values are ours, not the paper's.

    Args:
        match: Pattern on the names of the adapters' parameters.
        sync_every: Optimizer steps per round.
        up: Fraction of the changes that is uploaded, in (0, 1].
        down: Fraction of the common adapters that a round starts from, in (0, 1], see
            :class:`~lightning_dopt.corrections.Download`.
        outer: Outer optimizer of the common adapters; ``None`` means ``FedAdam()``.
        feedback: Add changes that were not sent to the next round (error feedback). The paper drops them; ``False`` does so, too,
            with a warning.
        fraction: Fraction of the ranks that take part in a round, in (0, 1].
        counts: Samples of each rank, its weight in the mean; ``"data"`` counts them, and ``None`` weights all ranks equally.
        seed: Seed of the random choice of ranks.

    Raises:
        ValueError: an option out of range.

    Source: Vavekanand, Sam, "CELLM", arXiv 2407.20557; Kuo, Raje, Rajesh, Smith, "Federated LoRA with Sparse Communication"
    (FLASC), arXiv 2406.05233.
    """
    check_float("cellm", "up", up, 0.0, 1.0, open_low=True)
    check_float("cellm", "down", down, 0.0, 1.0, open_low=True)
    check_flag("cellm", "feedback", feedback)
    codec: Codec = Identity() if up == 1.0 else TopK(up)
    if up < 1.0 and feedback:
        codec = ErrorFeedback(TopK(up))
    start: list[Correction] = [Download(TopK(down))] if down < 1.0 else []
    topology = client_topology("cellm", fraction, counts, seed)
    return federated_averaging("cellm", sync_every, topology, outer or FedAdam(), codec, match=match, corrections=start)
