"""Local SGD: several local steps, then an average of the weights."""

from lightning_dopt._utils.checks import check_int
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every


@method_options
def local_sgd(sync_every: int = 8) -> Plan:
    """Local SGD: average the weights of all ranks every ``sync_every`` steps.

    The simplest way to communicate less frequently than data parallel training; also FedAvg with all clients. For many local steps
    see :func:`diloco`.

    Args:
        sync_every: Optimizer steps between averages (H).

    Source: Stich, "Local SGD Converges Fast and Communicates Little", arXiv 1805.09767.
    """
    check_int("local_sgd", "sync_every", sync_every, 1)
    return Plan([Sync(when=Every(sync_every))])
