"""``dopt compare``: several methods on the module and the data of a configuration."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from inspect import signature
from typing import Any, NoReturn, get_args

from jsonargparse import Namespace
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.checks import find, similar
from lightning_dopt.callbacks import LowRank
from lightning_dopt.cli import names
from lightning_dopt.cli.parsers import OneLine, count
from lightning_dopt.cli.report_page.settings import world_size_of
from lightning_dopt.cli.training import DoptCLI, refusals_in_one_line
from lightning_dopt.comm import Link
from lightning_dopt.comparison import api
from lightning_dopt.comparison.arguments import device_of
from lightning_dopt.comparison.executors import RayExecutor
from lightning_dopt.comparison.methods import weighs_clients
from lightning_dopt.comparison.real_rank import RESERVED
from lightning_dopt.comparison.runs import TARGET_COSTS
from lightning_dopt.comparison.task import LR_NAMES
from lightning_dopt.data.module import Partition
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, ModelCheckpoint, ProgressBar, Trainer, pytorch  # type: ignore[attr-defined]
from lightning_dopt.strategies import ReplicaStrategy
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import BYTES

_SEVERAL = re.compile(r"[\w.+-]+(,[\w.+-]+)+")
_FOR_LOGS = ("log_every_n_steps", "default_root_dir")
_WRITERS = (ModelCheckpoint, ProgressBar, pytorch.callbacks.LearningRateMonitor, pytorch.callbacks.ModelSummary)


def compare(arguments: Sequence[str]) -> str:
    """``dopt compare``."""
    given, of_fit = _parser().parse_known_args([_with_underscores(word) for word in arguments])
    _check_words(of_fit)
    options = vars(given)
    with refusals_in_one_line():
        fit = _Configuration(LightningModule, subclass_mode_model=True, args=["fit", *of_fit])
        methods, options["tune"] = _methods(options.pop("method"), fit.options["strategy"])
        options["link"] = Link(options.pop("mbit"), options.pop("ms"))
        if (ranks := world_size_of(fit.options) or 1) > 1:
            options.setdefault("ranks", ranks)
        if not options.keys() & {"steps", "rounds", "epochs", "bytes", "seconds"}:
            if fit.options["max_steps"] > 0:
                options["steps"] = fit.options["max_steps"]
            elif (fit.options["max_epochs"] or 0) > 0:
                options["epochs"] = fit.options["max_epochs"]
        if options.pop("ray", False):
            device = device_of(options.get("device"), fit.options)
            options["executor"] = RayExecutor(num_gpus=int(device.startswith("cuda")))
        module = _Module(fit.config["fit"].model)
        try:
            result = api.compare(module, fit.datamodule, methods, trainer=_for_training(fit.options), **options)
        except RefusalError as error:
            raise RefusalError(_as_option(str(error))) from error
        except KeyboardInterrupt:
            print("\nInterrupted. The same command continues with the runs that are missing.", file=sys.stderr)
            raise SystemExit(130) from None
    return f"{result}\nThe results are in the folder {given.folder}."


def _with_underscores(word: str) -> str:
    return re.sub(r"^--(step|tuning|local|target|average)-", r"--\1_", word)


def _as_option(message: str) -> str:
    """Write an argument of the Python call as the option that has set it."""
    message = re.sub(r"compare\((\w+)=(\.\.\.|None).*?\): ", "", message)
    return re.sub(r"compare\((\w+)=(.*?)\):", r"--\1=\2:", message)


def _check_words(of_fit: Sequence[str]) -> None:
    """Refuse options that would have no effect, and mistyped ones for which ``dopt fit`` has no suggestion."""
    own = re.findall(r"--\w+", _parser().format_usage())
    for option in (word.partition("=")[0] for word in of_fit if word.startswith("--")):
        is_replaced = option.removeprefix("--trainer.") in set(RESERVED) - {"devices", "max_steps", "max_epochs"}
        if is_replaced or option in ("--name", "--track", "--seed_everything"):
            raise BadInputError(f"{option}: has no effect here; see --method, --steps, --seeds and --output")
        if not option.startswith(("--model", "--data", "--trainer", "--config")) and (near := similar(option, own)):
            raise BadInputError(f"unknown option {option}: did you mean {near}?")


class _Configuration(DoptCLI):
    """Reads the options of ``dopt fit``, and trains nothing."""

    @override
    def instantiate_trainer(self, **kwargs: Any) -> Any:
        given = self.config_init["fit"]
        if given.get("optimizer") or given.get("lr_scheduler"):
            raise BadInputError("--optimizer and --lr_scheduler cannot be compared; use configure_optimizers")
        if given.get("ckpt_path") not in (None, "last"):
            raise BadInputError("--ckpt_path: each run starts at step 0; let the module load its first weights")
        self.options = dict(vars(given.trainer))
        accelerator = self.options["accelerator"]
        known = ["auto", "gpu", *pytorch.accelerators.AcceleratorRegistry.available_accelerators()]
        if isinstance(accelerator, str) and accelerator not in known:
            raise BadInputError(f"--trainer.accelerator={accelerator}: must be one of {', '.join(sorted(known))}")

    @override
    def _run_subcommand(self, subcommand: str) -> None:
        pass


@dataclass(frozen=True)
class _Module:
    """Creates the module of a configuration with a learning rate. Unlike a parser, it can be sent to a process."""

    config: Namespace

    def __call__(self, lr: float | None = None) -> LightningModule:
        config = self.config.clone()
        if lr is not None:
            name = next((name for name in LR_NAMES if f"init_args.{name}" in config), None)
            if name is None:
                raise BadInputError(f"--lr: {config.class_path} needs an argument lr or learning_rate")
            config.init_args[name] = lr
        return _module_parser().make(Namespace(model=config)).model  # type: ignore[no-untyped-call]


@cache
def _module_parser() -> OneLine:
    parser = OneLine()
    parser.add_subclass_arguments(LightningModule, "model")
    return parser


def _for_training(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of the Trainer that may change a result."""
    defaults = signature(Trainer).parameters
    kept = {name: value for name, value in options.items() if value != defaults[name].default}
    callbacks = kept.get("callbacks", [])
    if not isinstance(callbacks, list):
        callbacks = [callbacks]
    kept["callbacks"] = [each for each in callbacks if not isinstance(each, _WRITERS)]
    return {name: value for name, value in kept.items() if name not in (*RESERVED, *_FOR_LOGS)}


def _methods(groups: list[list[str]], configured: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the methods and their tuned options. A word without ``=`` begins a method, and the words after it are its options."""
    described: list[list[str]] = []
    for word in (word for group in groups for word in group):
        if "=" not in word:
            described.append([word])
        elif described:
            described[-1].append(word)
        else:
            raise BadInputError(f"--method {word}: name the method before its options, as in diloco sync_every=20")
    methods = {}
    tuned = {}
    for name, *words in described:
        options = dict(word.split("=", 1) for word in words)
        label = options.pop("label", " ".join([name, *words]))
        if label in methods:
            raise BadInputError(f"--method {label}: is given twice; remove one, or add label=NAME")
        if name == "config" and (options or configured in (None, "auto")):
            raise BadInputError("--method config: needs a trainer.strategy in the configuration, and takes no options")
        tuned[label] = {
            key: list(map(_number, text.split(","))) for key, text in options.items() if _SEVERAL.fullmatch(text)
        }
        methods[label] = configured if name == "config" else partial(_strategy, name, **options)
    return methods, tuned


def _number(text: str) -> int | float | str:
    """Only numbers have an order, by which a best value can lie at an edge."""
    for kind in (int, float):
        with suppress(ValueError):
            return kind(text)
    return text


def _strategy(name: str, /, **options: Any) -> Any:
    published = find(name, plans.published())
    if published is not None and weighs_clients(published):
        options.setdefault("counts", "data")
    is_callback = name in ("LowRank", "lightning_dopt.callbacks.LowRank")
    if name.isidentifier() and not options and not is_callback:
        return name
    option, kind = ("callback", LowRank) if is_callback else (names.STRATEGY, pytorch.strategies.Strategy)
    parser = OneLine(parser_mode=names.MODE)
    parser.add_argument(f"--{option}", type=kind)
    words = [f"--{option}={name}", *(f"--{option}.{key}={value}" for key, value in options.items())]
    try:
        strategy = parser.make(parser.parse_args(names.options(words)))[option]
    except BadInputError as error:
        message = re.sub(rf"^{option}: |Problem with given class_path '.*?': ", "", str(error))
        raise BadInputError(f"--method {name}: {message.replace('mean --', 'mean ')}") from error
    # For a bare plan, the comparison chooses the model to validate.
    is_plan = published is not None and options.keys() <= signature(published).parameters.keys()
    return strategy.plan if is_plan and type(strategy) is ReplicaStrategy else strategy


def _bytes(text: str) -> float:
    """Parse ``5MB``, ``5M`` or ``5e6``. Unlike in a number of parameters, ``B`` does not mean a billion."""
    sizes = {unit.name.removesuffix("B").upper(): unit.size for unit in BYTES}
    found = re.fullmatch(r"(\d+\.?\d*(?:e\d+)?) ?([kKMGT]?)B?", text)
    if found is None:
        raise argparse.ArgumentTypeError(f"{text} must be a number of bytes, such as 500kB, 20MB or 1e9")
    return float(found[1]) * sizes[found[2].upper()]


class _Parser(argparse.ArgumentParser):
    """The parser of the standard library, which can leave the unknown options to ``dopt fit``."""

    @override
    def error(self, message: str) -> NoReturn:
        raise BadInputError(message)


def _parser() -> _Parser:
    parser = _Parser(
        prog="dopt compare",
        description="Compare methods with the same tuning, seeds and budget. The task is that of `dopt fit`: -c FILE.yaml or "
        "-c RECIPE, with options such as --model.NAME, --data.NAME and --trainer.gradient_clip_val.",
        allow_abbrev=False,
        argument_default=argparse.SUPPRESS,
    )
    add = parser.add_argument
    add(
        "--method",
        "--methods",
        action="append",
        nargs="+",
        required=True,
        help="names of `dopt list`, LowRank, or class paths, each followed by its options: ddp diloco sync_every=20 codec=int8 "
        "label=DiLoCo; values such as outer_lr=0.4,0.7 are tuned; `config` is the strategy of the configuration",
    )
    add("-n", "--ranks", type=count, help="world size; by default the configuration's devices, or 8")
    add("--partition", choices=get_args(Partition), help="how the training data are divided among the ranks")
    add("--alpha", type=float, help="concentration of dirichlet: 0.1 is very heterogeneous (default: 0.5)")
    add("--labels", help="the attribute of the training set by which dirichlet or routed divide it")
    add("--lr", type=float, nargs="+", help="the learning rates to try, such as 0.01 0.03 0.1")
    add("--seeds", type=count, help="number of seeds (default: 3)")
    add("--tuning_seeds", type=count, help="try all learning rates with only so many of the seeds")
    add("--steps", type=count, help="budget in optimizer steps; by default the configuration's max_steps or max_epochs")
    add("--rounds", type=count, help="budget in rounds of communication")
    add("--epochs", type=count, help="budget in passes over the training data")
    add("--bytes", type=_bytes, help="budget in bytes per rank, such as 20MB")
    add("--seconds", type=float, help="budget in seconds on the link")
    add("--mbit", type=float, default=api.LINK.mbit, help="bandwidth in Mbit/s; 0 is unlimited (default: %(default)g)")
    add("--ms", type=float, default=api.LINK.ms, help="one-way latency in milliseconds (default: %(default)g)")
    add("--step_seconds", type=float, help="the time that one step computes (default: 0.1)")
    add("--count", choices=["sent", "upload"], help="every copy and download (default), or each message once")
    add("--metric", help="a name that the validation logs; by default its loss")
    add("--mode", choices=["min", "max"], help="whether the smallest or the largest metric is the best")
    add("--validations", type=count, help="points of a curve (default: 10)")
    add("--local_epochs", type=count, help="passes of each rank over its own samples in a round")
    add("--target", type=float, help="end each run at this value of the metric, and judge it by what it has spent")
    add("--target_in", choices=list(TARGET_COSTS), help="the cost that judges a run with a target (default: rounds)")
    add("--average_weights", action="store_true", help="validate a running mean of the weights, in place of a decay")
    add("--test", action="store_true", help="also measure the final models on the test data")
    add("--device", help="the one device of all simulated ranks, such as cuda")
    add("--jobs", type=count, help="runs at a time, each in a process (default: 1)")
    add("--ray", action="store_true", help="send the runs to the cluster of Ray at RAY_ADDRESS")
    add("--real", action="store_true", help="start processes also for methods that can be simulated")
    add("-o", "--output", dest="folder", default="comparison", help="folder of the results (default: %(default)s)")
    return parser
