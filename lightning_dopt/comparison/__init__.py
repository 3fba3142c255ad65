"""Fair comparisons: each method gets the same tuning and the same seeds.

The clients
-----------

A seed gives all methods the same first weights, partition and batches. It also reaches the plan, so each seed draws other
clients, neighbors and roundings. If you pass a module instead of its class, all seeds start from its weights.

``partition`` is a name, or a list with the indices of each rank's samples. Without it, the training data are divided into fixed
IID parts. They stay as they are if the ranks load different samples, or if the loader has a ``DistributedSampler`` or an
iterable data set. The ranks of a pipeline or a split model share one batch, so such a method sees fewer samples in a step.

A federated method that you give by name, such as ``"fedavg"``, weighs each client by its samples. A plan is taken as you wrote
it, so give it ``counts="data"``. Other methods count each rank equally.

All ranks take equally many steps, and a rank with few samples repeats them. With ``local_epochs``, each client instead passes
over its own samples so many times in a round. That needs simulated ranks, and fixed rounds without overlap. The column ``step``
then counts the steps of the largest client, and for schedulers a round is an epoch.

Which model is judged
---------------------

Runs and validations end with a round, so that local steps reach the model only through messages that were counted. A budget of
19 steps with rounds of 4 therefore takes 16. That needs rounds which are known in advance. Those of ``slow_link``, ``qsr`` and
``Drifted`` are not, so these methods are validated at even intervals.

Where the replicas still differ, as in gossip or with messages in flight, their mean is validated at no cost. A method that
averages at the end, such as ``lo_fi``, pays for that mean.

With ``evaluate="local"``, each rank validates its own model, and the table has the mean of their scores. ``curves.csv`` has
each of them, as in ``rank3/val_loss``. A plan that keeps some parameters local is always judged so, unless you wrap it in a
strategy.

Tuning
------

The best setting has the best mean over the seeds. One that has diverged with any seed loses to all that have not. ``tune`` adds
options of single methods to the learning rate.

The same validation set chooses the setting and fills the table, so the numbers are a little optimistic for all methods. With
``test=True`` or a third loader, ``validation_step`` also runs on the test data after the last step, which gives a column such
as ``test/loss``.

With ``target``, each round is validated, and a run ends once its metric has reached that value. The setting with the fewest
rounds is then the best. The name ``ddp`` stands for an exact all-reduce of the gradients in every step. Unlike Lightning's
``DDPStrategy``, it averages buffers, and counts its bytes.

Bytes and seconds
-----------------

Bytes are the payload of training, as the mean over the ranks. They leave out headers, flags and statistics, the first weights,
and the averaging for validations.

| a message of ``p`` bytes | ``count="sent"`` | ``count="upload"`` |
|---|---|---|
| a mean over all ranks, or over the drawn ones | ``2 p`` | ``p`` |
| to ``k`` neighbors | ``k p`` | ``p`` |

A global mean costs one upload and one download at a server with an unlimited line, in bytes and in time, whichever way the
package would send it. Clients that are not drawn pay nothing. The download counts as large as the upload, although a real
server would have to compress the mean of sparse messages again. ``dopt simulate`` has the costs of the real transports.

Messages outside a plan, such as those of sharding, always count as they are sent. The CSV files have both counts.

Seconds are modelled from ``link`` and ``step_seconds``, by default 20 Mbit/s, 25 ms and 0.1 s. They leave out the time that a
codec computes. Plans overlap their messages with later steps as they would on that link, but gradients leave only after the
backward pass. Other strategies are taken to wait for each message. On real ranks, each clock knows only its rank's own
messages, so the time can be too short if ranks send different amounts.

The link also decides the rounds of ``slow_link``, and what ``transport="auto"`` takes. That may be two phases, which compress
twice. For a paper's single compression, use ``Sync(transport="all_gather")``.

Budgets
-------

A budget is in ``steps``, ``rounds``, ``epochs``, ``bytes`` or ``seconds``. For the last two, trial runs at the smallest
learning rate find the last round that each method can afford. A schedule that reads ``trainer.max_steps``,
``estimated_stepping_batches`` or ``max_epochs`` ends with the budget. If a method's costs depend on the run, validations beyond
the budget are dropped with a warning.

Simulated and real ranks
------------------------

A simulated rank has its own module, optimizer, schedulers, buffers and random numbers, and can clip and accumulate gradients.
All ranks run on the CPU, or on the one GPU that ``device`` names, which is tested only on a mock GPU. Its curves equal those of
real ranks up to rounding.

The ranks share the samples that a data module loads without asking for the rank, so no transform may change them in place. A
client that is not drawn does not train. A real rank does, and drops the result, so the two differ if it keeps something of
those steps, such as personal layers or momentum.

If clients keep nothing between rounds, as in uncompressed FedAvg, FedProx and FedAdam, only the drawn ones have replicas, and a
thousand cost about as much as ten. With error feedback, control variates, ``evaluate="local"``, or a module that has a
``setup`` or changing attributes, each client has a replica and receives each round's result.

A method runs on real ranks, with a line that gives the reason, in these cases:

| where | what |
|---|---|
| strategy | It is more than a plan: asynchronous, sharded, a pipeline, a custom subclass. It has options for slow ranks, or ``evaluate="anchor"``. |
| method | It is the callback ``LowRank``. The converted module trains with ``ddp``, and its steps take ``step_seconds`` too. |
| ``trainer`` | It has other options than clipping and accumulation, such as callbacks or mixed precision. With ``accelerator="gpu"``, each real rank needs a GPU. |
| hooks | The module or the data have hooks of training or validation besides the two steps, ``on_validation_epoch_start`` and ``on_validation_epoch_end``, the loaders, ``configure_optimizers``, ``prepare_data``, ``setup`` and ``teardown``. |
| optimization | It is manual, the optimizer is neither of torch nor of this package, or a scheduler follows a metric. |
| steps | They write parameters, use collectives, or read more of ``self.trainer`` than its counters and sizes. A validation changes the module, or logs other values than means and torchmetrics. |
| data | A loader is not one map-style ``DataLoader``, or each rank has its own validation data for the mean model. |

The simulation cannot notice ranks that share global variables, or that read their rank from the environment. For such code, set
``real=True``.

Real ranks are processes with one thread each on this machine, started for each run. Linux without a GPU forks them. Elsewhere
they are spawned, so the script needs ``if __name__ == "__main__":``, and a class or a ``functools.partial`` in place of a
lambda. Each of them validates all samples, so judge by a mean, not by a sum. A scheduler that follows a metric gets a
validation before each of its steps, which adds no point to the curve. Elastic and hosted strategies are refused; compare their
plans instead.

``dopt compare`` leaves out a configuration's loggers, checkpoints, progress bar, seed and validation interval.

Several runs at a time
----------------------

``jobs=4`` or ``--jobs 4`` starts four processes on this machine, which needs the extra ``report``. ``executor`` takes any
``concurrent.futures.Executor`` with processes. For a cluster, use ``comparison.RayExecutor(num_gpus=1)`` or ``--ray``; its
machines need this package and your code.

The run of a worker that is killed is repeated, and the other workers continue. The ``ProcessPoolExecutor`` of the standard
library fails as a whole instead. With a ``folder``, the finished runs stay in any case.

Stored runs
-----------

A stored run is used again only if these are unchanged:

* the method with its name, the learning rate, the seed, the budget, and the other arguments that decide a run;
* the code of your module, data and components, with the functions and global values that it reads;
* this package's code, and the versions of the packages that yours refers to;
* the first weights, the data sets in memory, and their first 200 batches;
* the sizes and dates of the files and folders that attributes of the module, the data module or a data set name, except folders
  that contain the working directory or the results.

So the runs of an earlier version stay in the folder, but are measured again. After any other change, such as to an environment
variable that a step reads, delete ``runs/`` in the folder of the results.

Other training loops
--------------------

``sweep`` does the tuning for any function that yields a curve, and its grid may have further axes:

```python
from lightning_dopt.comparison import sweep


def run(method, seed, lr):
    x = 1.0 + seed
    for step in range(1, 11):
        x -= lr * (x if method == "plain" else max(-0.5, min(0.5, x)))
        yield {"step": step, "loss": x * x}


result = sweep(run, ["plain", "clipped"], {"lr": [0.3, 0.9, 2.7]}, seeds=3)
assert result.best("plain") == {"lr": 0.9}
```

``print(result)`` gives the table, and ``result.draw(axes)`` the curves with their bands.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.comparison.api import compare
from lightning_dopt.comparison.executors import RayExecutor
from lightning_dopt.comparison.output import Comparison
from lightning_dopt.comparison.results import Sweep, Trial
from lightning_dopt.comparison.spread import Band
from lightning_dopt.comparison.tuning import TuningWarning, sweep

__all__ = ["Band", "Comparison", "RayExecutor", "Sweep", "Trial", "TuningWarning", "compare", "sweep"]
