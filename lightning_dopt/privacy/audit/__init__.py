"""Audits of messages: what a neighbor can reconstruct from what a rank sends.

The attacker knows the model, the labels, the plan and all that was sent to the rank. It attacks a single rank's message. With
an all-reduce, all other ranks would have to work together to see that message. **A failed attack is no proof**: a better one
may come. Of text it finds the words, not their order.
"""

from lightning_dopt.privacy.audit.attack import Target, reconstruct
from lightning_dopt.privacy.audit.finding import Finding, audit
from lightning_dopt.privacy.audit.generator import GenerativePrior
from lightning_dopt.privacy.audit.influence import inversion_influence
from lightning_dopt.privacy.audit.neighbor import Neighbor, View
from lightning_dopt.privacy.audit.picture import draw
from lightning_dopt.privacy.audit.samples import Prior, psnr

__all__ = [
    "Finding",
    "GenerativePrior",
    "Neighbor",
    "Prior",
    "Target",
    "View",
    "audit",
    "draw",
    "inversion_influence",
    "psnr",
    "reconstruct",
]
