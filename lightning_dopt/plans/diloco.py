"""DiLoCo: many local steps, then one step of an outer optimizer along the mean change."""

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import Difference
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import SGD
from lightning_dopt.plan import Plan, Signal, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import Complete
from lightning_dopt.topology.base import Topology


@method_options
def diloco(
    sync_every: int = 500,
    outer_lr: float = 0.7,
    outer_momentum: float = 0.9,
    nesterov: bool = True,
    codec: OrName[Codec] | None = None,
    topology: OrName[Topology] | None = None,
    within: int = 1,
) -> Plan:
    """DiLoCo: many local steps, then one step of an outer optimizer along the mean change; defaults of the paper.

    It communicates once in ``sync_every`` steps. Each rank then sends
    ``anchor - live``. The mean over the ranks is the gradient for the outer optimizer, which moves the anchor, and the next round
    starts from there. The state of the inner optimizer and the learning rate schedule are not changed.

    With a sparse ``topology`` the anchors of the ranks differ. The weights themselves are then mixed, and the outer optimizer
    gets ``anchor - mixed``, which also pulls the anchors together (NoLoCo with a single message). A lossy codec is wrapped in
    ``Difference``. The outer momentum must be lower there: with random pairs of many ranks, replicas diverge with 0.9 but not
    with 0.5.

    With ``within=8``, every 8 consecutive ranks form a site with fast links, such as one machine. A site averages its gradients
    in each step, and so trains as one replica with 8 times the batch size. Only the outer rounds use the slow links between
    sites. Each site sends its message once.

    Args:
        sync_every: Optimizer steps per round (H).
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1).
        nesterov: Use Nesterov momentum instead of heavy ball; must be false if ``outer_momentum`` is 0.
        codec: Compresses the messages; ``None`` sends floats uncompressed.
        topology: Communication graph of the outer rounds; ``None`` means all ranks.
        within: Ranks per site; with 1 every rank is a separate replica.

    Raises:
        ValueError: an option out of range.

    Source: Douillard et al., "DiLoCo", arXiv 2311.08105; sparse topologies after NoLoCo, arXiv 2506.10911.
    """
    check_int("diloco", "sync_every", sync_every, 1)
    check_float("diloco", "outer_lr", outer_lr, 0.0, open_low=True)
    check_float("diloco", "outer_momentum", outer_momentum, 0.0, 1.0, open_high=True)
    if nesterov and outer_momentum == 0.0:
        raise RefusalError(
            "diloco(nesterov=True, outer_momentum=0): Nesterov needs a momentum in (0, 1), use nesterov=False"
        )
    outer = SGD(lr=outer_lr, momentum=outer_momentum, nesterov=nesterov)
    topology = topology or Complete()
    codec = codec or Identity()
    check_int("diloco", "within", within, 1)
    signal: Signal = "delta"
    if not isinstance(topology, Complete):
        signal = "value"
        if isinstance(codec, Compressor) and not codec.exact:
            codec = Difference(codec)
    rounds = Sync(when=Every(sync_every), signal=signal, codec=codec, topology=topology, outer=outer)
    return Plan([rounds]).across_machines(within)
