"""``dopt fit`` and Lightning's other commands, with short names and one-line errors."""

from __future__ import annotations

import os
import sys
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jsonargparse import ActionConfigFile, Namespace  # type: ignore[attr-defined]
from typing_extensions import override

from lightning_dopt._utils.checks import similar
from lightning_dopt.callbacks.progress import Progress
from lightning_dopt.callbacks.run_status import RunStatus
from lightning_dopt.checkpoints.format import HEADER
from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.checkpoints.whole_files import WholeFiles, refuse_changed
from lightning_dopt.cli import experiment, names, resuming, trackers
from lightning_dopt.cli.advice import advice_as_options
from lightning_dopt.cli.bucket_options import refuse_secrets
from lightning_dopt.cli.hints import hide_hints_about, is_of_recipe, without_hints
from lightning_dopt.cli.opening import Opening, given_name
from lightning_dopt.cli.optimizers import replace_optimizers, with_class_paths
from lightning_dopt.cli.outcome import Outcome
from lightning_dopt.cli.parsers import OneLine, one_line, with_typed_group
from lightning_dopt.cli.run_log import RunLog
from lightning_dopt.errors import Refusal, RefusalError
from lightning_dopt.lightning import (
    PACKAGE,
    Callback,
    LightningModule,
    MisconfigurationException,
    ProgressBar,
    StrategyRegistry,
    TorchCheckpointIO,
    Trainer,
)
from lightning_dopt.processes import launcher
from lightning_dopt.processes.stop_signal import set_status
from lightning_dopt.strategies import NAMES, WITHOUT_PLAN
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.base.checks import refuse_hosted_run
from lightning_dopt_command import recipes
from lightning_dopt_command.errors import BadInputError

if TYPE_CHECKING or PACKAGE == "lightning":
    from lightning.pytorch.cli import LightningArgumentParser, LightningCLI
else:
    from pytorch_lightning.cli import LightningArgumentParser, LightningCLI


class LightningParser(OneLine, LightningArgumentParser):
    """Lightning's parser with one-line errors."""

    def add_subcommands(self, required: bool = True, dest: str = "subcommand", **kwargs: Any) -> Any:
        """See ``ArgumentParser``."""
        self._commands = super().add_subcommands(required, dest, **kwargs)
        return self._commands

    def _options(self) -> list[str]:
        """Options of ``fit``, which include those of the other commands."""
        commands = getattr(self, "_commands", None)
        return super()._options() if commands is None else commands.choices["fit"]._options()


class DoptCLI(LightningCLI):
    """Lightning's command line that reports bad input without a traceback, and says how far a fit is and how it has ended."""

    _words: Sequence[str] = ()
    """The arguments as they were typed; none if they were given as a mapping."""
    _allows_changes = False

    def init_parser(self, **kwargs: Any) -> LightningArgumentParser:
        """See ``LightningCLI``."""
        parser = LightningParser(**{"parser_mode": names.MODE, **kwargs})
        parser.add_argument("-c", "--config", action=ActionConfigFile, help="path of a YAML file; later options win")
        parser.dump_header = [*(parser.dump_header or []), HEADER]
        return parser

    @property
    def _is_own_command(self) -> bool:
        """Whether this is a command of ``dopt``. A user's subclass may have its own options of the same names as ours."""
        return type(self).__module__.startswith("lightning_dopt.cli.")

    @property
    def _tracker(self) -> str | None:
        if not self._is_own_command or self.subcommand != "fit":
            return None
        return self.config["fit"].get("track")

    def add_core_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        """See ``LightningCLI``; also adds the options that only ``dopt`` has."""
        super().add_core_arguments_to_parser(parser)
        if self._is_own_command:
            experiment.add_name(parser)
            resuming.add_flag(parser)
            trackers.add_track(parser)

    def parse_arguments(self, parser: LightningArgumentParser, args: Any) -> None:
        """See ``LightningCLI``; also takes short names, and names of recipes."""
        if isinstance(args, (dict, Namespace)):
            super().parse_arguments(parser, args)
        else:
            self._words = sys.argv[1:] if args is None else args
            words = recipes.with_files(self._words)
            try:
                self.config = parser.parse_args(with_class_paths(names.options(words, within=names.STRATEGY)))
            except BadInputError as error:
                raise BadInputError(with_typed_group(str(error), words)) from error
        if self._is_own_command:
            command = self.config.get("subcommand")
            config = self.config[command] if command else self.config
            experiment.apply_name(config)
            self._allows_changes = config.pop(resuming.FLAG, False)  # a saved configuration must not allow later ones

    @override
    def _parse_ckpt_path(self) -> None:
        """Refuse a damaged checkpoint. Recent versions of Lightning read it here, before any strategy can check it."""
        given = self.config.get("fit.model")
        given = given.clone() if hasattr(given, "init_args") else None
        try:
            super()._parse_ckpt_path()
        except Exception as error:
            # torch.load raises errors of many classes, so the file itself must tell whether it is the cause.
            path = self.config[self.config.subcommand].ckpt_path
            try:
                refuse_changed(path)
            except Refusal as damage:
                raise BadInputError(f"--ckpt_path={path}: {damage}") from error
            if not zipfile.is_zipfile(path):
                raise BadInputError(f"--ckpt_path={path}: is not a checkpoint") from error
            raise
        if given is not None:
            fit = self.config["fit"]
            resuming.keep_given_options(given, fit.model, names.options(self._words), fit.ckpt_path)

    def instantiate_classes(self) -> None:
        """See ``LightningCLI``; reports errors of a configuration that type checks cannot find."""
        config = self.config[self.config.subcommand] if self.subcommand else self.config
        checkpoint = getattr(config, "ckpt_path", None)
        words = ("last", "best", "hpc", "registry")
        missing = None
        if checkpoint and checkpoint not in words and "://" not in checkpoint:
            config.ckpt_path = os.path.expanduser(checkpoint)
            if not Path(config.ckpt_path).exists():
                missing = BadInputError(f"--ckpt_path={checkpoint}: no such file")
        if missing and config.trainer.num_nodes == 1:
            raise missing
        trackers.require_package(self._tracker)
        _check_strategy(config.trainer.strategy)
        refuse_secrets(config)
        _follow_torchrun(config.trainer)
        _respect_precision(config)
        try:
            super().instantiate_classes()
        except (ValueError, TypeError, ImportError, OSError, RuntimeError, MisconfigurationException) as error:
            # Only constructors have run. Those of Lightning, torch and timm refuse arguments with all of these classes.
            raise BadInputError(one_line(str(error))) from error
        if missing and not isinstance(self.trainer.strategy, RankFiles):  # which also looks on the other nodes
            raise missing

    @override
    def _add_configure_optimizers_method_to_model(self, subcommand: str | None) -> None:
        builds_late = is_of_recipe(self.model) or next(self.model.parameters(), None) is None
        if not (self._is_own_command and builds_late):
            super()._add_configure_optimizers_method_to_model(subcommand)
        elif subcommand in (None, "fit"):
            given = (self.config_init[subcommand] if subcommand else self.config_init).get
            replace_optimizers(self.model, given("optimizer"), given("lr_scheduler"), self.configure_optimizers)

    def instantiate_trainer(self, **kwargs: Any) -> Trainer:
        """See ``LightningCLI``; a fit gets :class:`Progress`, unless the user has chosen a progress bar or none."""
        if self.subcommand != "fit":
            return super().instantiate_trainer(**kwargs)
        if self.config_init["fit"].get("trainer.enable_model_summary") is None:  # the first line counts the weights
            kwargs.setdefault("enable_model_summary", False)
        own_bar = any(isinstance(callback, ProgressBar) for callback in self._given_callbacks())
        trainer: Any = super().instantiate_trainer(**kwargs)
        if not own_bar:
            trainer.callbacks = [Progress() if isinstance(each, ProgressBar) else each for each in trainer.callbacks]
        return trainer

    def _given_callbacks(self) -> Iterator[object]:
        config = self.config_init["fit"]
        for given in (config.get("trainer.callbacks"), self.trainer_defaults.get("callbacks"), *vars(config).values()):
            if isinstance(given, list):
                yield from given
            else:
                yield given

    def before_fit(self) -> None:
        """Refuse devices or nodes that differ from those of torchrun or SLURM. ``LightningCLI`` calls this before a command."""
        _check_launcher(self.trainer)

    before_validate = before_test = before_predict = before_fit

    def fit(self, **kwargs: Any) -> None:
        """Train, log the time, and end with lines that say how the run has ended."""
        trainer: Any = self.trainer
        if not isinstance(trainer.strategy, BaseStrategy):  # ours check this themselves
            refuse_hosted_run(type(trainer.strategy).__name__)
        hide_hints_about(self.model, self._words)
        if self._is_own_command:
            self._prepare_resume()
        if type(trainer.strategy.checkpoint_io) is TorchCheckpointIO:  # which is silent if a save is denied
            trainer.strategy.checkpoint_io = WholeFiles()
        if isinstance(trainer.strategy, BaseStrategy):
            trainer.strategy.tells_bytes = False
        log = RunLog()
        command = ["dopt", *self._words] if self._words and type(self) is DoptCLI else None
        outcome = Outcome(log, command, kwargs.get("ckpt_path"))
        place = len(trainer.callbacks) - len(trainer.checkpoint_callbacks)  # those stay last
        trainer.callbacks[place:place] = [
            Opening(self.config["fit"].trainer.strategy),
            log,
            *self._reporting(),
            outcome,
        ]
        lock = experiment.FolderLock()
        trainer.callbacks.insert(0, lock)
        try:
            with closing(lock), advice_as_options(trainer.strategy):
                trainer.fit(**kwargs)
        except BaseException as error:
            set_status(error, trainer.local_rank)
            outcome.interrupted(trainer, error)
            if isinstance(error, MisconfigurationException) and is_of_recipe(self.model):  # an option is at fault
                raise BadInputError(one_line(str(error))) from error
            raise

    def _prepare_resume(self) -> None:
        model: Any = self.model
        if resuming.checks_resume(model):
            model.command_options = resuming.command_options(self.config["fit"])
            model.strategy_name = given_name(self.config["fit"].trainer.strategy)
            # A command that names a checkpoint cannot mean a new experiment.
            model.allow_changes = self._allows_changes or self.config["fit"].ckpt_path not in (None, "last")
            model.resume.expected = self.config["fit"].ckpt_path
            model.resume.new_run = "use a different --name"
            if self.config["fit"].ckpt_path != "last":
                model.resume.new_run += " without --ckpt_path"
        elif self._allows_changes:
            raise BadInputError("--allow_changes: is only for the recipes that resume by default; remove it")

    def _reporting(self) -> Iterator[Callback]:
        """Yield the callbacks for ``dopt watch`` and for the tracker."""
        status = next((each for each in self._given_callbacks() if isinstance(each, RunStatus)), None)
        if status is None:
            status = RunStatus()
            yield status
        if self._tracker is not None:
            yield trackers.Tracking(self._tracker, status)


def _check_strategy(strategy: object) -> None:
    if not isinstance(strategy, str) or strategy.lower() in {"auto", *StrategyRegistry.available_strategies()}:
        return
    ours = [*NAMES, *WITHOUT_PLAN]
    if near := similar(strategy, [*ours, *StrategyRegistry.available_strategies()]):
        raise BadInputError(f"unknown strategy {strategy!r}: did you mean {near!r}?")
    known = f"one of {', '.join(ours)}, a method of `dopt list`, a name of Lightning's (auto, ddp, fsdp, ...)"
    raise BadInputError(f"unknown strategy {strategy!r}: {known}, or a class path with arguments")


def _check_launcher(trainer: Trainer) -> None:
    """Make the check of Lightning's launcher ahead of it. Within a command, its plain ``ValueError`` would look like a bug."""
    launcher: Any = trainer.strategy.launcher
    # Launchers that spawn or fork have no environment, and make no such check.
    if not all(hasattr(launcher, name) for name in ("cluster_environment", "num_processes", "num_nodes")):
        return
    try:
        launcher.cluster_environment.validate_settings(num_devices=launcher.num_processes, num_nodes=launcher.num_nodes)
    except ValueError as error:
        raise RefusalError(str(error)) from error


def _follow_torchrun(trainer: Namespace) -> None:
    """Take ``devices`` and ``num_nodes`` from torchrun where they have their defaults. Lightning refuses a mismatch."""
    sizes = [os.environ.get(name, "") for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE")]
    alone = trainer.strategy == "auto" or "elastic" in str(trainer.strategy).lower()  # each process may be its own run
    # `dopt slow --keep-going` sets all variables of torchrun but this one. There each node may be a site of its own.
    has_launcher = "TORCHELASTIC_RUN_ID" in os.environ
    if "GROUP_RANK" in os.environ and "SiteStrategy" not in str(trainer.strategy) and not launcher.is_launched():
        has_launcher = True
    if not has_launcher or alone or not all(map(str.isdecimal, sizes)):
        return
    world, local = map(int, sizes)
    if trainer.devices == "auto" and trainer.num_nodes in (1, world // local):
        trainer.devices = local
    if trainer.num_nodes == 1 and str(trainer.devices) == str(local):
        trainer.num_nodes = world // local


def _respect_precision(config: Namespace) -> None:
    """Keep a recipe from choosing bfloat16 if the user has chosen a precision. A module cannot tell 32 from the default."""
    is_recipe = any(f"recipes.{kind}." in str(config.get("model.class_path")) for kind in ("llm", "vision"))
    chooses = is_recipe and config.get("model.init_args.bf16", False) is None
    if chooses and config.trainer.precision is not None:
        config.model.init_args.bf16 = False


def train(arguments: Sequence[str] | None) -> None:
    """Run ``dopt fit``; ``None`` reads the command line, which processes of other ranks repeat."""
    with refusals_in_one_line():
        DoptCLI(
            LightningModule,  # a data module is optional: a module may have its own loaders
            subclass_mode_model=True,
            save_config_kwargs={"overwrite": True},
            args=list(arguments) if arguments is not None else None,
        )


@contextmanager
def refusals_in_one_line() -> Iterator[None]:
    """Run one of Lightning's commands without its tips, and without a traceback for bad input."""
    try:
        with without_hints():
            yield
    except (BadInputError, ImportError) as error:
        recipes.refuse_missing_extra(error)
        raise
    except Refusal as error:
        raise BadInputError(one_line(str(error))) from error
