"""Pipeline parallelism: a model cut into stages on several ranks, with compressed activations and gradients.

```python
import torch
from torch import nn

from lightning_dopt.compress import Int4
from lightning_dopt.strategies.pipeline.runtime import Clapping, SimulatedPipeline, cut, one_f_one_b

model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))
link = Clapping("FU", probability=0.5, codec=Int4())
pipeline = SimulatedPipeline(  # or Pipeline, with one process per rank
    cut(model, stages=2),
    one_f_one_b(ranks=2, microbatches=4),
    loss=lambda output, part: nn.functional.mse_loss(output, part[1]),
    activation_link=link,
    gradient_link=link,
)
optimizer = torch.optim.SGD(pipeline.parameters(), lr=0.1)
loader = link.lazy([(torch.randn(16, 8), torch.randn(16, 1)) for _ in range(3)])  # other links: any loader
for batch in loader:
    optimizer.zero_grad()
    loss = pipeline.step(batch, fresh=loader.fresh)  # forward and backward
    optimizer.step()
```

``Pipeline`` needs ``torch.distributed`` and the same stages and batches on all ranks. ``SimulatedPipeline`` has the same
runtime and messages in one process, with bit-identical results.

| call | does |
|---|---|
| ``step(batch)`` | forward and backward; returns the mean loss on all ranks |
| ``evaluate(batch)`` | the loss without gradients, uncompressed |
| ``forward(x)`` | the output of the whole model, on all ranks |
| ``clip_grad_norm_(max_norm)`` | clips by the norm over all stages, before ``optimizer.step()`` |
| ``state_dict()`` | step and link memories, for checkpoints |

* ``cut_batch`` splits nested tuples, lists and dictionaries. Micro-batches of different size count by their samples, so the
  loss must be a mean over samples; only ``PipelineStrategy`` weights other means.
* Dropout draws by batch, stage and micro-batch from ``seed``, equal in all schedules. Batch normalization sees micro-batches.
* A rank that waits longer than ``timeout`` raises a ``SyncError`` with both ranks and the step. ``group=`` uses some of the
  processes.

``Replay(module)`` splits the ``training_step`` of a ``LightningModule`` into ``inputs`` (until it calls its network) and
``loss``: ``SimulatedPipeline(cut(module.model, 2), one_f_one_b(2, 4), replay.loss, replay.inputs)``. The step must call the
network once. If it passes more than one tensor, use ``replay.call`` in place of ``replay.inputs``, and give ``cut`` the
``example=replay.call(batch)``. Parameters outside of the network are refused.

``make_pipeline`` takes the arguments of ``Pipeline`` and chooses the engine. ``make_program`` turns a ``Schedule`` name into a
list of ``Action``s for each rank. ``stage.model_name(name)`` gives a parameter's name in the whole model. ``AQSGD`` needs
``step(..., samples=numbers)``.

Schedules of pipelines
----------------------

With ``D`` ranks, ``N`` micro-batches and ``v`` chunks per rank (measured in the stored result ``model_parallel/bubbles``):

| name | function | stages | bubble | activations on rank r |
|---|---|---|---|---|
| ``"gpipe"`` | ``gpipe`` | D | ``(D-1)/(N+D-1)`` | N |
| ``"1f1b"`` | ``one_f_one_b`` | D | ``(D-1)/(N+D-1)`` | ``min(N, D-r)`` |
| ``"eager_1f1b"`` | ``make_program`` | D | ``(D-1)/(N+D-1)`` | ``min(N, 2(D-r)-1)`` |
| ``"interleaved"`` | ``interleaved`` | v D | ``(D-1)/(vN+D-1)`` | ``min(vN, 2(D-1-r)+(v-1)D+1)`` of size 1/v |
| ``"local"`` | ``local`` | D | ``(D-1)/(3N+D-1)`` | 1 |
| ``"bitpipe"``, N = D | ``bitpipe`` | 2 D | ``(D-2)/(3N+D-2)`` | ``3D/2 + 1`` (first and last) to ``2D``, of size 1/2 |
| ``"looped_bfs"`` | torch | v D | ``(D-1)/(vN+D-1)`` | ``vN`` of size 1/v |
| ``"interleaved_zero_bubble"``, N a multiple of D | torch | v D | ``(D-1)/(3vN+D-1)`` | ``vD`` of size 1/v |
| ``"zbv"``, N >= 2D | torch | 2 D | ``(D-1)/(6N+D-1)`` | ``2D`` of size 1/2 |
| ``"dualpipev"``, N >= 2D | torch | 2 D | ``2(D-1)/(6N+2(D-1))`` | ``2D + 1`` of size 1/2 |

``bitpipe`` places every stage on two ranks; ``interleaved`` is better from ``N = 4D`` on. ``check`` proves that a program is
free of deadlocks, and ``timeline`` draws it:

```python
from lightning_dopt import pipeline

report = pipeline.check(pipeline.interleaved(ranks=2, microbatches=4))
assert abs(report.bubble - 1 / 9) < 1e-12
assert report.peak == (5, 3)  # activations
print(pipeline.timeline(pipeline.one_f_one_b(3, 3)))
```

```text
rank 0 (0)(1)(2)............[0][0]...[1][1]...[2][2]      (0) forward of micro-batch 0
rank 1 ...(0)(1)......[0][0](2)[1][1]...[2][2]......      [0] backward
rank 2 ......(0)[0][0](1)[1][1](2)[2][2]............
```
"""

from .batches import cut_batch
from .calls import Call
from .checker import Report, check
from .cut import cut
from .engines import make_pipeline
from .lazy import LazyClock, LazyLoader
from .links import AQSGD, Clapping, Direct, Link
from .pipeline import Pipeline, SimulatedPipeline
from .program import Action, Program
from .registered import Family, register_family
from .replay import Replay
from .schedules import Schedule, bitpipe, gpipe, interleaved, local, make_program, one_f_one_b
from .stage import Stage, StageWithHead
from .timeline import timeline
from .torch_engine import TorchPipeline

__all__ = [
    "AQSGD",
    "Action",
    "Call",
    "Clapping",
    "Direct",
    "Family",
    "LazyClock",
    "LazyLoader",
    "Link",
    "Pipeline",
    "Program",
    "Replay",
    "Report",
    "Schedule",
    "SimulatedPipeline",
    "Stage",
    "StageWithHead",
    "TorchPipeline",
    "bitpipe",
    "check",
    "cut",
    "cut_batch",
    "gpipe",
    "interleaved",
    "local",
    "make_pipeline",
    "make_program",
    "one_f_one_b",
    "register_family",
    "timeline",
]
