"""Plans in other loops than that of Lightning's Trainer: plain torch, Fabric, and the Trainer of transformers.

``run.py`` has :class:`Run`, the object that a loop talks to. ``fabric.py`` and ``hugging_face.py`` create one, and call it for the
user. ``site.py`` has its subclass for a hosted run or a bucket.
A run translates the calls into those of a ``Replica`` (``strategies/base/``).
It also delegates to these modules, which know only its base class in ``state.py``:

* ``startup.py`` checks the arguments and connects the ranks.
* ``steps.py`` finds the optimizer steps of the loop, and ``updates.py`` the weights that they train.
* ``order.py`` gives loaders their machine's order, and ``same_batches.py`` warns if machines read the same batches.
* ``saving.py`` writes and reads checkpoints.
* ``early_saves.py`` saves after SIGTERM, or after the loss of other machines.

Terms:

* The *mean model* is the average of all replicas. It is *shown* while it takes the place of this rank's replica in the module.
* Weights are *written* if the user's code has changed them outside an optimizer step.
* *Fixed ranks* are one process group that trains from start to end, unlike the machines of a hosted run, which join and leave.

A plain loop
------------

| you want | do |
|---|---|
| repeat a run exactly | give ``sync_every``, so that ``slow_link`` does not adapt to measured times |
| save the epoch or the best loss | ``run.save(path, epoch=3)``. After ``run.resume(path, epoch=0)``, ``run.values["epoch"]`` is the saved value, or else 0 |
| your own files | ``run.state_dict()`` and ``run.load_state_dict(...)``: this rank's weights, optimizer, scaler, random generators and plan |
| save LoRA without its base | set ``run.left_out`` to the names of the frozen weights |
| a loss that has weights | nothing; parameters of the optimizer that the model lacks are averaged and saved too |
| end without a ``with`` block | ``run.finish()``. A process that ends without it warns |

If you evaluate or save after the last step, exactly that model becomes the final one. Otherwise ``finish()`` first applies the
messages that are still in flight, and then averages.

``attach_trainer`` replaces methods of the Trainer. A version that lacks one of them is refused at the start.

A hosted run or a bucket
------------------------

For a shared bucket, give its address instead of the plan, as in ``dopt.attach(model, optimizer, "s3://bucket/run")``, or give
both with ``url=``. ``site_options={"name": "home", "min_sites": 2}`` passes options of ``SiteStrategy``.

A machine that is slow or joins late skips some step numbers.

| loop | what it does |
|---|---|
| ``for step in run.steps(total, scheduler)`` | skips those numbers, and advances the scheduler past them. With ``every=1000``, a slow machine still takes every thousandth step, so your code can save there. A machine that returns after an absence may miss one |
| the Trainer of transformers | moves ``global_step`` and its scheduler, and still logs, evaluates and saves as often as you asked. Under ``dopt host`` and ``dopt join``, its epochs and schedule are those of the run. Its evaluations have the same metrics on all machines, also after ``train``. ``load_best_model_at_end`` saves each new best model and gives all the one with the best score, which a machine that lacks it downloads to ``best-of-run`` |
| a loop that counts for itself | trains correctly, but takes all of its steps. On a slow or late machine it ends later and with another model, and ``dopt stop`` does not end it. A warning says so once |

* **Data.** The Trainer of transformers, and each loader of ``fabric.setup_dataloaders`` that shuffles, read in their machine's
  own order, as Lightning's loaders do. Fabric's other loaders keep their order, since they may be for predictions.
* **Data in a plain loop.** Each machine gets its own seed for torch when it joins. A ``DistributedSampler``, a generator of
  your own and a loader without shuffling ignore that seed, so use the machine's number. Machines compare hashes of their first
  indices and inputs, and warn if they train on the same batches. They cannot recognize a stream that each of them augments
  differently.
* **Weights of machines.** Different data have fixed shares of the mean. Among machines with the same data, a change is weighted by its
  number of samples. That is the first dimension of the model's first argument. To count tokens, or if the loop never calls the
  model itself, call ``run.count(n)`` for each batch.
* **Restarts.** A machine that starts again takes the run's model and step. A checkpoint adds its optimizer and its place in the
  data; resume before the first step, evaluation or save.
* **Different loops in one run.** Lightning's ``Trainer`` and these loops can train together if their modules have the same
  names of parameters.

SIGTERM and Ctrl-C
------------------

After either signal to any rank, all ranks save after the same step. They exit with status 143, or raise ``KeyboardInterrupt``
where Ctrl-C was pressed. A handler of your own stays in place, and then nothing is saved for you.

| loop | saves |
|---|---|
| plain | to the path of ``run.resume``, or else to ``sigterm.ckpt`` beside the last ``run.save`` |
| Fabric | the state of the last ``fabric.save`` or ``fabric.load`` that held the optimizer, to ``sigterm.ckpt`` beside that file |
| transformers | a checkpoint of its own kind, which ``resume_from_checkpoint=True`` finds |

A loop that has named no path stops without a checkpoint, and says so.

On a cluster
------------

As under Lightning's ``Trainer``, ranks choose their network interface, say for whom they wait, and notice a lost connection. A
relative path is resolved on each machine, and each Trainer of transformers may have its own ``output_dir``. A rank warns in
``run.resume`` and ``fabric.load`` if it could not save there. The Trainer of transformers refuses such an ``output_dir`` before
the first step.

If the other machines are lost, each machine saves the model of its first rank, as under Lightning's ``Trainer``:

| loop | saves | to resume from it |
|---|---|---|
| plain, Fabric | ``interrupted-rank0.ckpt`` beside the last checkpoint that it has saved or loaded | pass its path to ``run.resume`` or ``fabric.load`` |
| transformers | the folder ``interrupted-rank0`` in ``output_dir`` | copy it to every disk, and pass it as ``resume_from_checkpoint`` |
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.loops import relayed as relayed
from lightning_dopt.loops.fabric import FabricStrategy
from lightning_dopt.loops.hugging_face import attach_trainer
from lightning_dopt.loops.run import Run, attach

__all__ = ["FabricStrategy", "Run", "attach", "attach_trainer"]
