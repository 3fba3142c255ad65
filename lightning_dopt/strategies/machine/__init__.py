"""One machine of a hosted run or at a bucket, for any training loop. :mod:`lightning_dopt.sites` has the protocol and its terms.

Only rank 0 of a machine, the **leader**, runs the protocol and talks to the store. The other ranks follow its orders to read and
write weights. Start with ``rounds``, which every loop calls.

===============  ===========================================================================================
the rounds       ``rounds``, ``features/``, ``options``, ``validation``, ``accounting`` (ledger and logs)
joining          ``start``, ``rewound``; ``script``, ``door``, ``held_out`` and ``continuing`` compare scripts
the ranks        ``leader``, ``tensors``, ``writes``
the model        ``frozen``, ``assigned``, ``averages``, ``pretrained``, ``traits``, ``constants`` (for export)
the calendar     ``position``, ``schedules``, ``rates``
the data         ``loaders``, ``identity`` and ``datasets`` (are they the same?), ``batches`` (their samples)
their order      ``first_pass``, ``samplers`` (those of the script)
===============  ===========================================================================================

The length of an epoch
----------------------

An epoch is one pass of all machines together. So the length of a run can change when machines join or leave, unless
``max_steps`` sets it.

| the machines have | an epoch ends when |
|---|---|
| the same data | they have read it once between them |
| different data | each data set has been read once. Those that end sooner are repeated, so a slow machine makes the epoch longer |
| streams, or samplers without a length | each machine has read its own once |

The run makes up for dropped work, though only in part for a machine that is always late. If outages have changed the number of
passes, or a data set has missed most rounds, the run ends with a warning. The run does not wait for data that have left with
their machine. News about the length takes two rounds to reach all machines, such as the first end of a stream or a change of
``accumulate_grad_batches``. With ``reload_dataloaders_every_n_epochs``, the machines wait up to ten seconds to agree on each
epoch's length.

The end
-------

The run ends when the host's fit does. If the host only serves, the first machine takes its place. A machine with the same
``max_steps``, ``max_epochs``, ``max_time`` and ``EarlyStopping`` also ends the run when it reaches one of them. All machines
then average their last changes, and validate the resulting model. Any other machine that stops leaves by itself, and warns that
its model is not the run's last.

A higher limit continues a run that has ended. After ``max_time``, the same command continues it. If nothing is left to train, a
machine that joins a training host gets the run's model with a warning. Repeating the host's finished command is refused, unless
it resumes a checkpoint of the run.

Several fits
------------

The n-th fit of a command joins the n-th run of its host, also across scripts that a shell starts in turn. So all machines must
make the same fits in the same order, one at a time. A machine that has missed a fit gets that run's last model, and its best
checkpoint if the store has that. A higher limit extends only the latest run.

``dopt status``, ``watch``, ``stop`` and ``export`` take the latest run, unless you give ``--run N``. After ``dopt stop``, the
script continues with its next fit.

``fast_dev_run`` and the trials of a tuner do not count as fits. All machines take the learning rate of the search that finishes
first, but each finds its own batch size. A search in the middle of a fit is refused.

A changed script
----------------

A machine is refused if its changes cannot be averaged with the run's. It must have the run's plan, secret and
``shared_facts()``, and the same names and shapes of trained weights. The wrappers of ``torch.compile`` and of activation
checkpointing do not matter. A difference in one of these is refused too, unless you give ``--allow_changes``:

* the module's ``hparams``, its activations, dropouts and losses, and the configuration of a model of ``transformers``;
* the code of your classes in it, apart from paths and the hooks for data;
* the optimizers, their learning rates, the schedulers and ``gradient_clip_val``;
* the split of a common data set into ``Subset`` objects, if validation rows would be trained on.

A hyperparameter may differ if it is a path, equals a setting of each machine's loaders or Trainer, or is an argument that only
the hooks for data read. Otherwise its name must suggest a machine, as ``client_id`` or ``run_name`` do. The run stores numbers as
they are, texts as keyed hashes, and no paths. Attributes outside ``hparams`` are not compared.

The machine that began the run is refused only for its ``hparams``, those of its data module, its optimizers' constants and its
split. Its new script becomes the run's, so start it first. A launcher's restart of a fit that has joined only warns.

A script without a seed gets that of its run. At a bucket, that follows from the address. A machine that finds another seed in the
run warns, and takes it at its next launch.

Frozen weights, buffers and moving averages
-------------------------------------------

A machine that joins gets what DDP's first broadcast would give it. Keep values that must differ between machines in plain
attributes.

Rounds average the trained weights, and the saved floating point buffers that a training step changes. Each machine updates all
other tensors itself, such as a teacher, a threshold or the average of ``WeightAveraging``. One of the fastest machines stores
its values from time to time, and the others take them when they join and at the end. Until then, the moving average of a slow
machine lags.

Frozen weights are not stored if they are pretrained, quantized or left out of your checkpoints. A machine with different ones
is refused. Buffers with ``persistent=False`` are stored up to 4 MB in total, and a difference in the rest causes a warning.

Freezing and unfreezing
-----------------------

You can change ``requires_grad`` at any time. When a weight is first unfrozen, a machine uploads it once, and the rounds include
it from then on. A machine that is cut off meanwhile loses its steps on that weight.

A weight that all machines freeze stays exactly as it is after at most two more rounds. The messages do not get smaller.
Parameters cannot be created or resized during training, and trained ones cannot be replaced.

Weights that your code writes
-----------------------------

Small changes between steps, such as clipping, count as training. Larger ones, such as loaded weights, replace the run's model
if at least half of a round's machines write them. Otherwise they are left out with a warning. So is a late machine's
initialization from its first batch. The first clipping may be such a larger change, and cost some machines a round. The run
warns, and makes up for their samples. Weights that a callback swaps in during validation are saved with their score. If it
swaps them out before the next step, no training is lost. If an optimizer keeps master weights, each round updates them too.

Machines that write weights in ``on_train_end`` all get those of one machine, and so does ``dopt export``. Later writes stay on
their machine, such as ``optimizer.eval()`` of a schedule-free optimizer.

Callbacks
---------

A hosted run also calls ``on_save_checkpoint`` when it saves for a restart. With gradient accumulation it can take a few steps
more or fewer than DDP.

| callback | under ``dopt host``, ``dopt join`` or at a bucket |
|---|---|
| ``LowRank``, ``LocalLearning``, ``Progress`` | work as on fixed ranks |
| ``BackwardLens``, ``FlowSharpness``, ``Lojasiewicz``, ``CommReport`` | measure on each machine what they measure on rank 0 |
| ``GradientReport`` | measures each machine's gradients, and says that it has not compared the machines |
| ``LeakageAudit`` | attacks the machine's uploads. With several devices it attacks the gradients between them, and says so |
| ``RunStatus`` | is not needed, since machines report to the store |
| ``CommHealth`` | compares the devices of one machine and says so. It is refused with one device; use ``dopt status`` |
| ``AdaptiveBatch``, ``ClientErrors``, ``DifferentialPrivacy``, ``Mergeability``, ``RestartPoints``, ``Teleport``, and ``LowRank`` with ReLoRA or Grass | are refused before the first step, because they need all replicas at one step |
"""  # noqa: E501  rows of tables cannot be broken

__all__: list[str] = []
