"""MASHA1 and MASHA2: compressed communication for min-max problems and variational inequalities.

Adversarial training, robust regression and GANs solve ``min_x max_y f(x, y)``. The correction ``Ascend(match)`` negates the
gradients of the matching parameters, so one optimizer steps both players under any plan.

```python
import lightning_dopt as dopt

plan = dopt.Plan([dopt.Sync(what="gradients")], [dopt.Ascend("critic.*")])  # data parallel
plan = dopt.Plan(dopt.plans.local_sgd(8).syncs, [dopt.Ascend("critic.*")])  # local steps
plan = dopt.plans.masha(dopt.TopK(0.25), refresh=0.25, maximise="critic.*")  # compressed
```

``training_step`` returns ``f``. If the players have different losses, leave out ``Ascend`` and return the sum of both losses,
each with the other player detached.

| your case | take |
|---|---|
| uncompressed messages, or small batches | any plan with ``Ascend`` |
| compressed messages from shared seeds (``RandK``, ``CountSketch``, ``RandomProjection``) | any plan with ``Ascend``, and a smaller learning rate |
| other compressed messages, gradients exact or nearly so | ``plans.masha(codec, refresh, maximise)`` |

With rank-specific compression such as ``TopK``, errors are as large as the ranks' gradients. On non-IID data those do not
vanish at the solution, so descent-ascent stalls (the stored result ``bilevel/minmax``). MASHA compresses the change since a
reference point, which does vanish. It keeps four copies of the weights.
"""  # noqa: E501  rows of tables cannot be broken

from __future__ import annotations

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity, RandK
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.corrections import Ascend, Extragradient
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Bernoulli, Either, Every, Until


@method_options
def masha(codec: OrName[Codec] | None = None, refresh: float = 0.1, maximise: str | None = None, seed: int = 0) -> Plan:
    """MASHA: extragradient method that sends compressed changes of the gradient, and sometimes the full gradient.

    Use it for min-max problems on heterogeneous data. It takes one backward pass per step, and two in steps with a full gradient.

    Args:
        codec: Compresses the changes; ``None`` means ``RandK(0.1)``. An unbiased compressor is MASHA1, any other is wrapped in
            ``ErrorFeedback``, which is MASHA2. ``Identity()`` with ``refresh=1`` is the extragradient method.
        refresh: Probability of sending the full gradient in a step (``1 - tau`` in the papers), in (0, 1]. A good choice is the
            codec's compression ratio: compressed over uncompressed bytes.
        maximise: Pattern on the names of the parameters that maximize the loss, if any.
        seed: Seed of the random refresh steps, which are the same on all ranks.

    Raises:
        ValueError: an option out of range.

    Source: Beznosikov, Richtarik, Diskin, Ryabinin, Gasnikov, "Distributed Methods with Compressed Communication for
    Solving Variational Inequalities, with Theoretical Guarantees", arXiv 2110.03313.
    """
    check_float("masha", "refresh", refresh, 0.0, 1.0, open_low=True)
    codec = codec if codec is not None else RandK(0.1)
    if isinstance(codec, Compressor) and not isinstance(codec, Identity) and codec.variance((4096,)) is None:
        codec = ErrorFeedback(codec)
    coin = Either(Until(1, Every(1)), Bernoulli(refresh, seed))
    players = [Ascend(maximise)] if maximise is not None else []
    syncs = [Sync(when=coin, what="reference"), Sync(what="gradients", codec=codec)]
    return Plan(syncs, [*players, Extragradient(1.0 - refresh)])
