"""lo-fi: fine-tuning without communication, then one average at the end."""

from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import AtEnd


@method_options
def lo_fi() -> Plan:
    """lo-fi: train replicas independently and average their weights after the last step.

    Use it to fine-tune a pre-trained model. Replicas trained from scratch differ too much for an average.

    Source: Wortsman et al., "lo-fi: distributed fine-tuning without communication", arXiv 2210.11948.
    """
    return Plan([Sync(when=AtEnd())])
