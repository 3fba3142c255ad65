"""Corrections of the inner optimizer step, such as gradient tracking and SCAFFOLD. They do not communicate themselves.

In a plan, corrections run in the order of their list. A plan is refused if it lacks the syncs of a correction, or has
corrections in a wrong order.

``ClipLocal(norm)`` clips each rank's gradient before it is sent; the Trainer's ``gradient_clip_val`` clips the mean.
``NoisyGradients(sigma)`` adds Gaussian noise to a batch's gradient. That noise is no privacy guarantee: use
``DifferentialPrivacy``.

``GradientRegularization``, ``VarianceReduction`` and ``proxy_prox`` run ``training_step`` twice on one batch, with the same
dropout masks. Logged values and BatchNorm statistics are those of the first pass. They refuse gradient accumulation, manual
optimization and ``"16-mixed"``.

Hooks of a correction
---------------------

A ``Correction`` is plain data; it checks the plan in ``check`` and ``check_size``. ``bind(context)`` returns a running
``BoundCorrection``. The ``Context`` has ``rank``, ``size``, the ``lanes`` (flat buffers), ``parameters``, ``lr(name)``, the
optimizer's ``state(name, key)`` and ``means``, the weights of the mean that the mixing preserves. Hooks in the order of a step:

| hook | called | may change |
|---|---|---|
| ``prepare(slot, lanes)`` | once before training, for each sync in ``slots`` | its state |
| ``on_begin(due)`` | before the first forward; ``due``: slots with syncs between the passes of this step | parameters, ``passes`` |
| ``on_backward(names)`` | after every backward, before all other hooks | ``p.grad`` of the names |
| ``perturb(names)`` | after the first backward, if ``passes`` is 2 | parameters, for the second pass |
| ``restore(names)`` | after the last backward | parameters back |
| ``on_gradient(names)`` | after backward, before a gradient is sent | ``p.grad`` of the names |
| ``on_stepped()`` | after the optimizer's update, before a message is sent | parameters |
| ``on_round(slot, lane, contributes, share)`` | before a message: whether this rank contributes, and the total weight of contributors | its state |
| ``publish(slot, lane, message)`` | before a message is sent | the message |
| ``on_received(slot, lane, own, result)`` | before a result is applied, if ``needs_own`` | the result |
| ``on_applied(slot, lane, sent, new, steps)`` | after a result ``new`` was applied, ``steps`` after the previous one | its state, the lane |
| ``state()`` | at checkpoints | returns the tensors to save |

A correction may take the steps itself. Then it sets ``directs = True`` and lists in ``directions`` the parameters
with a gradient that is, after the sync, the direction ``d`` of the step. They move by ``x = (1 - lr weight_decay) x - lr d``,
and the rule of the inner optimizer is not used. ``context.inner(name)`` returns the inner optimizer of a parameter and its
group there.

A correction with two passes sets ``second_pass = True``. If it subtracts their gradients, its bound form sets
``compares_passes = True``, and both passes draw the same dropout masks. With ``looks_ahead = True`` the attribute
``contributes_next`` says whether this rank contributes to the round after the current one.

``slots`` names the syncs it sees. If it fills the message of ``"gradients"`` or ``"tracker"``, a value memory (``Difference``)
is allowed there.

Costs and advice
----------------

A correction keeps so many vectors of the model's size:

| vectors | corrections |
|---|---|
| 0 | ``LossWeights``, ``FrozenAdam``, ``MatrixStep``, ``SignStep``, ``Ascend``, ``Prox`` |
| 1 | ``ExactDiffusion``, ``Extra``, ``MovingAverage``, ``LionMomentum``, ``SAM``, ``NeuronMask`` |
| 2 | the three kinds of tracking, ``QuasiGlobalMomentum``, ``GradientRegularization``, ``ProxyGradient``, ``FisherMask`` |
| 4 | ``VarianceReduction``, ``Extragradient`` |

``GradientRegularization`` is against overfitting, and the learning rate should be tuned first. In ``robust_tracking`` over noisy
links, keep ``power=1``, or the errors of ``Averaged`` add up.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.corrections.ascend import Ascend
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.corrections.clip import ClipLocal, NoisyGradients
from lightning_dopt.corrections.controlled import ControlVariate
from lightning_dopt.corrections.coordinate_clip import CoordinateClip
from lightning_dopt.corrections.download import Download
from lightning_dopt.corrections.exact_diffusion import ExactDiffusion
from lightning_dopt.corrections.extra import Extra
from lightning_dopt.corrections.extragradient import Extragradient
from lightning_dopt.corrections.frozen_adam import FrozenAdam
from lightning_dopt.corrections.gradient_tracking import GradientTracking
from lightning_dopt.corrections.langevin import ConduciveGradient, Langevin
from lightning_dopt.corrections.lion import LionMomentum
from lightning_dopt.corrections.local_tracking import LocalTracking
from lightning_dopt.corrections.loss_weights import LossWeights
from lightning_dopt.corrections.masks import FisherMask, NeuronMask
from lightning_dopt.corrections.matrix_step import MatrixStep
from lightning_dopt.corrections.mixed_momentum import MixedMomentum
from lightning_dopt.corrections.moving_average import MovingAverage
from lightning_dopt.corrections.prox import Prox
from lightning_dopt.corrections.prox_skip import ProxSkip
from lightning_dopt.corrections.proximal import ConsensusADMM, DualProximal, Proximal
from lightning_dopt.corrections.proxy import ProxyGradient
from lightning_dopt.corrections.quasi_global import QuasiGlobalMomentum
from lightning_dopt.corrections.restart import Restart
from lightning_dopt.corrections.robust_admm import RobustADMM
from lightning_dopt.corrections.robust_tracking import RobustTracking
from lightning_dopt.corrections.sam import SAM
from lightning_dopt.corrections.scaffold import Scaffold
from lightning_dopt.corrections.signs import SignStep
from lightning_dopt.corrections.stiefel import ConjugateGradient, Stiefel
from lightning_dopt.corrections.two_gradients import GradientRegularization, VarianceReduction

__all__ = [
    "SAM",
    "Ascend",
    "BoundCorrection",
    "ClipLocal",
    "ConduciveGradient",
    "ConjugateGradient",
    "ConsensusADMM",
    "Context",
    "ControlVariate",
    "CoordinateClip",
    "Correction",
    "Download",
    "DualProximal",
    "ExactDiffusion",
    "Extra",
    "Extragradient",
    "FisherMask",
    "FrozenAdam",
    "GradientRegularization",
    "GradientTracking",
    "Langevin",
    "LionMomentum",
    "LocalTracking",
    "LossWeights",
    "MatrixStep",
    "MixedMomentum",
    "MovingAverage",
    "NeuronMask",
    "NoisyGradients",
    "Prox",
    "ProxSkip",
    "Proximal",
    "ProxyGradient",
    "QuasiGlobalMomentum",
    "Restart",
    "RobustADMM",
    "RobustTracking",
    "Scaffold",
    "SignStep",
    "Stiefel",
    "VarianceReduction",
]
