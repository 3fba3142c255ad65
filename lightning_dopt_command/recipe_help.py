"""``--help`` for a recipe, and for ``dopt test`` and ``dopt predict``. Lightning's own has hundreds of lines."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from lightning_dopt_command import recipes
from lightning_dopt_command.recipe_options import Option, options_of, recipe_of, typed_options

_COLUMN = 36
_OF_FIT = """\
  --trainer.max_epochs N            The length of the run; or --trainer.max_steps N
  --trainer.strategy NAME           A name from `dopt list`; --trainer.devices N sets the number of GPUs
  --name NAME                       Keep logs and checkpoints in runs/NAME
  --allow_changes                   Resume the run with other options or another strategy
--print_config shows all values, and `dopt fit --help` explains Lightning's options."""
_MODEL = "  MODEL               a run such as runs/NAME or dopt_run, a checkpoint, an export, or OWNER/NAME on the hub"
_SHARED = """\
  --overwrite         replace that file
  -c, --config FILE   a recipe or a YAML file, as for `dopt fit`
  --ckpt_path MODEL   with -c: the model to load
  --trainer CONFIG    the Trainer's options, or one of them as --trainer.NAME
  --model CONFIG      the module's options, or one of them as --model.NAME
  --data CONFIG       the data's options, or one of them as --data.NAME
  --base NAME         the base model of an adapter, if it has moved
  --trust             also load a checkpoint with objects that may run code

Options of `dopt fit` also apply, such as --data.columns, --data.batch_size and --trainer.accelerator."""
_OF_EVALUATION = {
    "test": f"""usage: dopt test MODEL [DATA] [OPTION ...]
       dopt test -c RECIPE|FILE.yaml [--ckpt_path MODEL] [--data.test_path DATA] [OPTION ...]

Score a model: accuracy, F1 and the confusion matrix of a classifier, or the perplexity of a language model.

{_MODEL}
  DATA                a file or folder, laid out as for training; by default the test split of the run's data
  --output FILE.json  also write the scores to a file
{_SHARED}""",
    "predict": f"""usage: dopt predict MODEL DATA [OPTION ...]
       dopt predict -c RECIPE|FILE.yaml [--ckpt_path MODEL] --data.path DATA [OPTION ...]

Write the class of each image or text, or a language model's answer to each prompt.

{_MODEL}
  DATA                an image or a folder of images; a table, JSON Lines, or a text file with one input per line
  --max_new_tokens N  the longest answer of a language model (default: 256)
  --output FILE       a .csv or .jsonl file (default: predictions.csv)
{_SHARED}""",
}


def answer(command: str, words: Sequence[str]) -> str | None:
    """Return the help that a command line asks for; ``None`` if it asks for none, or if Lightning's is the right one."""
    if not {"-h", "--help"} & set(words):
        return None
    if command in _OF_EVALUATION:
        return _OF_EVALUATION[command]
    recipe = recipe_of(typed_options(recipes.with_files(words)))
    groups = {group: options_of(entry) for group, entry in recipe.items()}
    if not any(groups.values()):
        return None
    lines = [f"usage: dopt {command} -c {dict(typed_options(words)).get('config', 'RECIPE')} [OPTION ...]"]
    for group, options in groups.items():
        lines += [_line(f"--{group}.{name}", option) for name, option in options.items()]
        if not options:
            lines.append(f"  --{group}.help {recipe[group].get('class_path')} lists the options of this class")
    return "\n".join([*lines, _OF_FIT])


def _line(name: str, option: Option) -> str:
    """Lay out an option with its value, and the first sentence of its description."""
    value = option.value if isinstance(option.value, str) else json.dumps(option.value, default=str)
    text = " ".join(option.description.split()).partition(". ")[0].removesuffix(".")
    for python, typed in (("None", "null"), ("True", "true"), ("False", "false")):
        text = text.replace(f"``{python}``", typed)
    text = re.sub(r":\w+:(?=`)|`", "", text)
    return f"  {name} {value}  ".ljust(_COLUMN) + text
