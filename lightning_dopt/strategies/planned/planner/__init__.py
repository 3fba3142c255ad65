r"""Choose a method for a link, a model and a run.

This is ``dopt tune`` and ``strategy="planned"`` in Python:

```python
import lightning_dopt as dopt
from lightning_dopt.engine.forecast import square_layers
from lightning_dopt.strategies.planned.planner import choose

model = square_layers(1_030_000)  # or {name: shape} of your parameters
choice = choose(4, model, steps=6000, link=dopt.Link(mbit=20, ms=25), step_seconds=0.13)
strategy = dopt.ReplicaStrategy(plan=choice.best.plan)
print(choice.why, choice.dropped, sep="\n")
```

Inputs
------

| fact | ``"planned"`` and ``dopt tune -c`` | from numbers |
|---|---|---|
| link | measured for about four seconds, unless ``link=`` or ``--mbit`` is given | ``--mbit``, ``--ms`` |
| time of a step and its backward pass | measured, unless ``step_seconds=`` is given | ``--step-seconds``; two thirds of it |
| steps | the Trainer's, or ``steps=`` | ``--steps``, 10,000 by default |
| fine-tuning | guessed from the scales of normalization layers, or ``pretrained=`` | ``--pretrained`` |
| ranks per node | ``devices`` | ``--within`` |
| validations, checkpoints | the Trainer's, and those of ``ModelCheckpoint`` | ``--validate-every``, ``--save-every`` |
| speed of encoding | from a measured copy in the device's memory | ``--device gpu`` or ``cpu`` |
| memory | the device's; activations count on CUDA only | ``--memory 24G``, ``--other-memory`` |

In the output, "whole run" has the steps that you asked for. "Time to DDP's loss" adds the steps that make up for a higher loss;
the planner does not add them to your run. A line says so if one machine that accumulates the batches of all would be done
first. If the run gets clearly slower later and another method would be faster, one line says so.

The rule
--------

* **Candidates** are DDP, ``compressed_ddp``, ``adaptive_ddp`` with the codec that it would end with, ``terngrad``, ``drive``,
  ``powersgd``, rounds of several lengths of ``diloco`` and ``streaming_diloco``, and ``slow_link`` with the rounds and bits
  that it would take by itself. A fine-tune also gets ``lo_fi``. Nodes with several ranks also get ``diloco`` and ``slow_link``
  with each node as one replica. Whatever is left out is named with its reason.
* **Time** is computing, encoding, the part of the transfers that the backward pass or local steps do not hide, and the means of
  the replicas for validations, checkpoints and the end. The round trips at the start and around validations count too.
* **Loss** follows a rule fitted to published runs and to ours. ``lightning_dopt/strategies/planned/planner/evidence.py`` has
  each number with its range and source. The printed ranges combine the best and the worst value of each.
* **The choice** rests on three estimates of the time to DDP's loss: the shortest, the likely and the longest. The method with
  the lowest geometric mean of them wins, so an uncertain gain counts less. DDP is kept unless another method gains 10 %. After
  DDP, ``slow_link`` has the same preference where it may save steps: from random weights, with up to eight replicas and rounds
  of up to 16 steps. The planner does not know that a short run may lack this gain. Next, ``slow_link``, ``adaptive_ddp`` and
  ``compressed_ddp`` have that preference over the other methods. ``max_loss=0.01`` leaves out methods with a likely loss above
  1 %; ``prefer="loss"`` takes the lowest loss among those that hardly wait.
* **Memory** is that of weights, gradients, Adam and the method, in float32 unless ``--dtype`` says otherwise. From numbers,
  ``slow_link`` may offload its state. Methods that do not fit are left out. If none fits, the output says over how many devices
  to shard.

Limits
------

* The choice is not tested on an unseen job, and is never ``fast_gossip`` or ``pooled``. ``python -m benchmarks.stopwatch``
  compares it with timed fits, and ``python -m benchmarks.strategies.planned.choice`` with five fixed methods. The rule was
  fitted to both.
* ``"planned"`` needs automatic optimization and a known number of steps.
* Losses assume Adam and similar data on all ranks. Those of fine-tuning come from short runs of two models on two ranks.
* The loss of ``slow_link`` is measured for rounds of up to 16 steps; for longer ones the planner estimates it.
* The planner sees only shapes. It does not know that a model of mostly embedding tables gains no steps from ``slow_link``. It
  also leaves out accumulation, the hooks of torch, and the rounds of 4 that ``slow_link`` may take on CPUs.
* Links inside a node count as free. The computing of validations and the writing of checkpoints are the same for all methods,
  and are not counted.
* The time of encoding was measured on CPUs only; for GPUs it is scaled by the speed of memory.

Forecasts
---------

``lightning_dopt.forecast.forecast`` is ``dopt simulate`` in Python. With ``--devices``, so many ranks share the link of a
machine, only the bytes that leave it count, and the method has the defaults of its name. ``--within`` sets the ranks of a
replica. For the rounds of 4 that CPUs may take, give ``forecast`` the option ``short_rounds=True``. Very large runs are
answered by a closed form, and the output says so.
"""

from .choice import Choice, choose
from .cost import Candidate
from .evidence import Loss
from .report import report
from .run import Workload

__all__ = ["Candidate", "Choice", "Loss", "Workload", "choose", "report"]
