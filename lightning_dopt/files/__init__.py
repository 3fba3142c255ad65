r"""Read files as people save them. Each error is one line with the file, the place and the cause.

Configurations
--------------

| written | result |
|---|---|
| a key twice, also as ``a.b`` and as ``b`` under ``a`` | refused with both lines, unless the values are equal. Keys may replace those of a merge (``<<: *base``) and of an earlier ``-c`` |
| ``1e4``, ``2.5e3`` | an integer for an option that takes no float |
| ``None`` | null, for an option that takes it |
| ``none`` | the same, but text for options of the model and the data that take text, such as ``reduction: none`` |
| ``codec: none``, ``codec: None`` | no compression; ``codec: null`` is the method's default |
| ``010`` | refused, since YAML would read 8 |
| a checkpoint after ``-c`` | refused; use ``--ckpt_path`` |

Values on the command line, and files that a configuration names, are read in the same way. A text or a path stays as it was
typed, apart from ``null`` and ``None``. ``[a, b]`` is a list if the option takes one and no such path exists.

Logs
----

``dopt report`` takes folders with ``metrics.csv`` or TensorBoard's events, and single tables with a column ``step``.

| case | result |
|---|---|
| a log that cannot be read | a warning; the page has the other runs |
| a broken ``hparams.yaml`` or ``config.yaml`` | a warning; the run has no description |
| a last row that is cut off, a row without a step, text among numbers | left out, with a warning |
| ``1,200`` | 1.2 if another number has a decimal comma, 1200 if one has a decimal point, and otherwise refused |
| a resumed run | one run; repeated steps count from the later start |
| runs with different losses | those with the most common loss are ranked, a validation loss if two runs share one; the others are marked |

Two folders count as one resumed run if they have the same strategy, the second begins at a later step, and one of these holds:

* The ``ckpt_path`` of the second lies in the first.
* The second is a later ``version_N`` next to the first, and begins where the first has stopped. If its ``config.yaml`` has no
  ``ckpt_path``, the hyperparameters must be equal too.

Two runs have the same loss if its names differ only in words such as ``val``, ``eval`` and ``epoch``.

Data of the recipes
-------------------

The recipes that do not fine-tune use these data modules:

| data module | reads |
|---|---|
| ``TextFolder`` | the files that match ``pattern``. Without one, the texts (``.txt``, ``.text``, ``.md``, ``.rst``) or the ``.py`` files, whichever have more bytes; a warning names the rest. A folder with files for training and held-out ones needs a ``pattern``. Text becomes UTF-8 with ``\n``; other files stay as they are, with a warning |
| ``TokenFiles`` | ``.npy`` of any integer type, llm.c's files with a header, or bare little-endian integers of type ``dtype``. Without ``dtype`` these are ``uint16``, and files that look like wider integers, floats or text are refused. Bare ``uint8`` needs ``dtype`` |
| ``ImageData`` | IDX files and ``.npz`` archives (``train_images``, ``train_labels``, ``test_images``, ``test_labels``, or ``x_train``, ``y_train`` and so on), with channels first or last, and pixels in [0, 255], [0, 1] or [-1, 1]. Standardized pixels are refused |

Tokens beyond ``vocabulary``, by default the model's, are refused. The first 2^26 tokens are checked before training, and the
others when they are fetched.

Limits
------

The constants of ``lightning_dopt.files.limits`` bound the sizes of files and forecasts. They are checked before the work
begins.

``simulate`` and ``describe`` follow a run step by step up to 2.5 million events. Above that they answer by the closed form, and
say so: it gives bytes and time per step in the long run, without warm-up, buffers, validations and the end of training. A
method without one, or with a warm-up of more than a thousandth of the run, is followed up to ``FORECAST_EVENTS``, which takes
minutes.

Readers for custom data
-----------------------

```python
from pathlib import Path

from lightning_dopt.files import read_table

Path("sites.csv").write_text("Export of Monday\nSite;Samples\nRome;25\nOslo;75\n", encoding="utf-16")
table = read_table("sites.csv", is_header=lambda names: "Samples" in names)
assert [int(cells[1]) for line, cells in table.rows] == [25, 75]
```
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.files.folders import is_hidden, walk
from lightning_dopt.files.tables import Table, read_table
from lightning_dopt.files.text import (
    COMPRESSED,
    CutOffError,
    EncodingError,
    FileError,
    first_line,
    lines,
    read_bytes,
    read_text,
    suffix,
)
from lightning_dopt.files.yaml_files import check_yaml, read_yaml, yaml_text

__all__ = [
    "COMPRESSED",
    "CutOffError",
    "EncodingError",
    "FileError",
    "Table",
    "check_yaml",
    "first_line",
    "is_hidden",
    "lines",
    "read_bytes",
    "read_table",
    "read_text",
    "read_yaml",
    "suffix",
    "walk",
    "yaml_text",
]
