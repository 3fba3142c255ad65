r"""Learn a weight for each file or example from a small trusted set, with SPARKLE or D-SOBA.

``dopt recipes run weigh`` learns a weight for each file or example from a small set that you have checked. It writes a CSV file
with the most suspect first, and the fine-tuning recipes can train with that file.

```sh
dopt recipes run weigh vision/finetune --path photos --trusted checked_photos
dopt fit -c vision/finetune --data.path photos --data.weights weights.csv
```

The first word names the recipe that the data is for. ``--path`` and ``--trusted`` take what its ``--data.path`` takes. What
``--path`` holds out is not weighed, and ``--split`` and ``--split_by`` choose as in a fit. So do ``--labels``, ``--classes``
and ``--ignore_labels``. ``--trusted`` is divided in the same way, or used whole if that fails or leaves nothing.

| recipe | gets a weight | the model that judges | default ``--model`` |
|---|---|---|---|
| ``vision/finetune`` | each image | a linear head on frozen features | ResNet-18 |
| ``llm/classify`` | each row, or each file with ``--per file`` | a linear head on frozen features | all-MiniLM-L6-v2, which knows English |
| ``llm/finetune`` | each file, or each text or chat with ``--per example`` | LoRA adapters | SmolLM2-135M-Instruct |

The model trains on the weighted data, and the weights move so that its loss on the trusted set falls. This is a bilevel
problem, which SPARKLE solves; ``--method dsoba`` takes D-SOBA. A head is cheap, since the features are computed once. LoRA
needs several forward and backward passes in a step. With ``--per example`` it reads all data four times, which costs more than
most fine-tuning.

For labeled data, ``--method trusted`` is simpler. It trains the head on the trusted set alone, and ranks the examples by their
loss. A weight of 0.5 then means that the head finds the label no more likely than the other classes on average.

The trusted set must have every class, and should look like the data that the model will meet. A low weight means that an
example does not help on that set. It may be wrong, or only unusual.

**Weighing helps when the errors have a pattern**, such as one class that is often labeled as another. A model learns such
errors, and weighing restores most of its accuracy
(the stored result ``patterned_labels``). ``--method trusted`` ranks them as well as SPARKLE does. With random errors
(the stored result ``wrong_labels``) a linear head gains little or nothing, so use the file as a list of examples to check. We
have not measured the gain for ``llm/finetune``.

The file
--------

| column | has |
|---|---|
| ``weight`` | a number between 0 and 1; all begin at 0.5 |
| ``place`` | the file, and the line or row |
| ``label``, ``text`` | the class, and the beginning of the text |
| ``examples`` | the number of records that share this weight |
| ``id`` | a hash of the content and the label, so files may move and training may use another model |

You can edit the weights in a spreadsheet. A weight of 0 leaves an example out. An example that is new or was corrected gets the
mean weight, with a warning.

Train with the weights
----------------------

With ``--data.weights``, an epoch has each example ``weight / mean weight`` times. That number is rounded up or down once for
the whole run, by the example's hash. The data is resampled when it is read, so the strategy does not matter.

* Separate files for validation and testing are not weighted. Texts are held out after weighting, so use ``--data.val_path`` to
  compare runs with and without weights.
* Weights act within a machine. A machine with only bad data still counts as much as any other, so train without it.
* Differential privacy refuses weights, since they repeat examples.

Several machines
----------------

Each machine needs a trusted set, and may have its own data. It writes the weights of its own examples. The machines exchange
the model, the weights, the names of the classes and the mean of the features, but no examples.

```sh
# On the second machine, set NODE_RANK=1.
MASTER_ADDR=10.0.0.1 MASTER_PORT=29500 NODE_RANK=0 \
  dopt recipes run weigh llm/classify --path reviews.csv --trusted checked.csv --num_nodes 2
```

Weighing needs fixed ranks, and keeps the features or tokens in memory. For a hosted run, weigh on each machine alone before you
start it. ``--devices 2`` divides the data of one machine between two ranks.
"""  # noqa: E501  rows of tables cannot be broken
