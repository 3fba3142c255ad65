"""Rules that combine the messages of several ranks into one result, such as a weighted sum, push-sum or a median.

Choose a rule
-------------

| rule | take it for | result on rank ``i`` |
|---|---|---|
| ``Mixing()`` | everything else | ``sum_j W[i, j] m_j`` |
| ``Repeated(rounds)`` | fast links, slow steps or non-IID data | ``W`` applied ``rounds`` times |
| ``Chebyshev(rounds)`` | the same on badly connected topologies | the polynomial in ``W`` that contracts most |
| ``MomentumGossip(rounds, chi=None)`` | the same on changing topologies | Nesterov's method on the differences |
| ``Damped(gain=1.0, power=0.0, offset=1.0)`` | noisy links | ``x + b (W x - x)`` with a gain ``b`` that fades |
| ``Rescaled(power=0.5)`` | means of dissimilar changes | ``m**power`` times the mix of ``m`` messages |
| ``Contribution(floor=1e-3, errors="none")`` | fairness between clients | ``sum w_i m_i``; more weight for changes that others lack, or for poorly served clients |
| ``PushSum()`` | one-way links | ``u / v`` of a pushed numerator and weight |
| ``RelaySum()`` | trees | the mean of models relayed along the tree |
| ``Median()`` | broken or hostile ranks | coordinate-wise median, own message included |
| ``Trimmed(share=0.25)`` | the same | mean without the largest and smallest quarter per coordinate |
| ``Clipped()`` | the same, non-IID data | median plus the mean of clipped differences from it |
| ``MeanOfSenders()`` | sparse codecs, as in DeMo | for each coefficient, the mean over the ranks that have sent it |
| ``MajorityVote()`` | ``codec=Sign()`` | the most frequent sign per coordinate, 0 for a tie |

``Repeated``, ``Chebyshev`` and ``MomentumGossip`` need ``rounds`` exchanges, and all other rules need one.
``Contribution.shares(...)`` computes the weights of the clients.

The first five rules keep the mean over the ranks if the topology does.

Requirements
------------

| rule | needs |
|---|---|
| ``Repeated``, ``Damped`` | ``signal="value"`` |
| ``Chebyshev`` | exact values, one fixed undirected topology |
| ``MomentumGossip`` | exact values, symmetric weights |
| ``Rescaled`` | ``signal="delta"`` |
| ``Contribution`` | exact changes of all ranks |
| ``PushSum`` | exact parameters after the step; columns that sum to one |
| ``RelaySum`` | exact parameters after the step; a tree |
| ``Median``, ``Trimmed``, ``Clipped``, ``MeanOfSenders`` | no ``EF21``, ``EControl`` or ``Difference``; ``ErrorFeedback`` works |
| ``MajorityVote`` | ``what="gradients"``, the same memories, a learning rate for signs (Bernstein et al., ICLR 2019) |

*Exact* means ``codec=Identity()``.

Broken or hostile ranks
-----------------------

One rank with a broken accelerator, corrupted batches or bad intentions can dominate a mean, but not a median. Use ``Clipped``,
which is designed for non-IID data (measured in the stored result ``failures/hostile``).

Over the complete graph each rank sends ``n - 1`` messages, because they cannot be summed, and a median needs one uncompressed
copy per message. On non-IID data the median of gradients is not the gradient of the mean loss.

Custom rules
------------

Subclass ``lightning_dopt.combine.Combine``. ``__call__`` gets ``(weight, decode)`` pairs (``Decode``) in the order of ranks;
set ``linear = False`` if the result is no weighted sum. A rule with several exchanges or a state overrides
``communicate(wire, value, state)``: ``Wire.mix`` encodes, exchanges and decodes, ``Wire.swap`` exchanges raw bytes, and
checkpoints save ``state``.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.combine.base import Combine, Decode, Wire
from lightning_dopt.combine.contribution import Contribution
from lightning_dopt.combine.damped import Damped
from lightning_dopt.combine.mixing import Mixing
from lightning_dopt.combine.push_sum import PushSum
from lightning_dopt.combine.relay import RelaySum
from lightning_dopt.combine.repeated import Chebyshev, MomentumGossip, Repeated
from lightning_dopt.combine.rescaled import Rescaled
from lightning_dopt.combine.robust import Clipped, Median, Trimmed
from lightning_dopt.combine.senders import MeanOfSenders
from lightning_dopt.combine.vote import MajorityVote

__all__ = [
    "Chebyshev",
    "Clipped",
    "Combine",
    "Contribution",
    "Damped",
    "Decode",
    "MajorityVote",
    "MeanOfSenders",
    "Median",
    "Mixing",
    "MomentumGossip",
    "PushSum",
    "RelaySum",
    "Repeated",
    "Rescaled",
    "Trimmed",
    "Wire",
]
