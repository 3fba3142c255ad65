"""Turn a request into a configuration of Lightning's, and run it."""

from __future__ import annotations

import inspect
import json
import os
import sys
import warnings
from collections.abc import Sequence
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from jsonargparse import Namespace
from typing_extensions import override

from lightning_dopt._utils.patch import patched
from lightning_dopt.cli import models
from lightning_dopt.cli.evaluation import kinds
from lightning_dopt.cli.evaluation.request import Request
from lightning_dopt.cli.experiment import components
from lightning_dopt.cli.hints import hide_hints_about
from lightning_dopt.cli.parsers import one_line
from lightning_dopt.cli.training import DoptCLI, refusals_in_one_line
from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import LightningModule, MisconfigurationException
from lightning_dopt.sites.model import may_be_run
from lightning_dopt_command import BadInputError, atomic


def evaluate(arguments: Sequence[str]) -> None:
    """Run ``dopt test``, ``dopt predict`` or ``dopt validate``."""
    request = Request.parse(arguments)
    if not request.words and request.model is None:
        raise BadInputError(f"needs a model: dopt {request.command} MODEL, or dopt {request.command} -c FILE.yaml")
    if request.command == "validate" and request.data is not None:
        raise BadInputError("only uses the validation data of a run; for other data, use `dopt test MODEL DATA`")
    with refusals_in_one_line(), patched(warnings, showwarning=_show_warning), ExitStack() as exports:
        try:
            _Evaluation(request, exports)
        except MisconfigurationException as error:  # such as a module without a test_step
            raise BadInputError(one_line(str(error))) from error


def _options(**values: Any) -> Namespace:
    return Namespace(**values)  # type: ignore[no-untyped-call]


def _show_warning(message: Warning | str, *_: Any, **__: Any) -> None:
    print(f"warning: {printable(str(message))}", file=sys.stderr)


class _Evaluation(DoptCLI):
    """Lightning's command, with the model and the data of a request.

    Args:
        request: The command line.
        exports: Removes temporary exports afterwards.
    """

    def __init__(self, request: Request, exports: ExitStack) -> None:
        self._request = request
        self._exports = exports
        self._kind: kinds.Kind | None = None
        self._is_short = request.model is not None and not request.has_config
        words = self._spelled_out() if self._is_short else request.words
        super().__init__(
            LightningModule,
            subclass_mode_model=True,
            save_config_kwargs={"overwrite": True},
            args=[request.command, *words],
        )

    def _spelled_out(self) -> list[str]:
        """Return Lightning's options for the form ``MODEL DATA``."""
        request = self._request
        assert request.model is not None
        module, kind = self._export(request.model)
        data = kinds.data_options(models.checkpoint_of(request.model), kind)
        if request.data is not None:
            data = {key: value for key, value in data.items() if key in kind.lasting}
        elif not data or request.command == "predict":
            raise BadInputError(f"needs a file or a folder with data: dopt {request.command} MODEL DATA")
        settings = {
            "trainer": {"strategy": "auto", "devices": 1, "logger": False, "callbacks": None},
            "model": module,
        }
        if data:
            settings["data"] = {"init_args": data}
        return ["-c", kind.recipe, "-c", json.dumps(settings, ensure_ascii=False), *request.words, "--ckpt_path=null"]

    def _export(self, source: str) -> tuple[dict[str, Any], kinds.Kind]:
        try:
            name = self._exports.enter_context(models.exported(source, self._request.trust))
            kind = kinds.of_model(name)
            return kinds.module_for(name, kind, self._request.base), kind
        except (OSError, ValueError) as error:
            raise BadInputError(one_line(str(error))) from error

    # ------------------------------------------------------------------ the configuration

    @override
    def parse_arguments(self, parser: Any, args: Any) -> None:
        super().parse_arguments(parser, args)
        request = self._request
        config = self.config[request.command]
        source = request.model or config.ckpt_path
        if source and not self._is_short:
            config.ckpt_path = models.checkpoint_of(str(source))
        self._kind = kind = kinds.of_data(config.get("data"))
        if request.max_new_tokens is not None and (kind, request.command) != (kinds.LANGUAGE, "predict"):
            raise BadInputError("--max_new_tokens only applies to the predictions of a language model")
        if kind is None:
            if request.data or (request.output and request.command == "predict"):
                raise BadInputError(
                    "DATA and files of predictions are only for the recipes; use your module's own options"
                )
            return
        self._choose_model(config, kind)
        self._choose_data(config.data.init_args, kind)
        if request.command == "predict":
            self._set_up_prediction(config, kind)
        if self._is_short or request.command == "predict":
            self.save_config_callback = None

    def _choose_model(self, config: Namespace, kind: kinds.Kind) -> None:
        """Replace a ``ckpt_path`` that Lightning cannot load by an export."""
        source = config.ckpt_path
        if source == "last":
            # To validate a language model before its training is a common use.
            source = _last_checkpoint(config, needed=(kind, self._request.command) != (kinds.LANGUAGE, "validate"))
        if source is None:
            return
        is_run_or_export = models.is_export(source) or may_be_run(source)
        is_sharded = self._request.command == "predict" and os.path.isdir(source)
        # LowRank needs the network before the checkpoint has named its classes.
        is_converted = any(each.class_path.endswith(".LowRank") for each in components(config.trainer.callbacks))
        if not (is_run_or_export or is_sharded or (is_converted and self._request.command != "validate")):
            return
        module, found = self._export(source)
        if found != kind:
            raise BadInputError(f"this model is for -c {found.recipe}, not for -c {kind.recipe}")
        config.model = _options(class_path=module["class_path"], init_args=_options(**module["init_args"]))
        config.ckpt_path = config.trainer.callbacks = None

    def _choose_data(self, data: Namespace, kind: kinds.Kind) -> None:
        request = self._request
        if request.data is not None:
            if request.data != request.value("--data.path"):  # which the parser has read, maybe as a list
                data.path = request.data
            data.test_path = data.path
        if request.command == "test" and kind != kinds.IMAGES and data.test_path is not None:
            # The data module opens its training files at once, and they need not be on this machine.
            data.update(_options(path=data.test_path, split="all", val_path=None, val_split=None))

    def _set_up_prediction(self, config: Namespace, kind: kinds.Kind) -> None:
        """Use the data module for inputs without labels, and one device."""
        request = self._request
        taken = inspect.signature(resolve_name(kind.inputs)).parameters
        options = {name: value for name, value in vars(config.data.init_args).items() if name in taken}
        if options["path"] is None:
            raise BadInputError("needs a file with prompts: pass --data.path")
        columns = options.get("columns") or []
        are_of_training = not (self._is_short and request.value("--data.columns"))
        if len(columns) > 1 and are_of_training:  # the last one has the label or the answer
            options["columns"] = columns[:-1]
        if request.max_new_tokens is not None:
            options["max_new_tokens"] = request.max_new_tokens
        config.data = _options(class_path=kind.inputs, init_args=_options(**options))
        config.trainer.update(_options(strategy="auto", num_nodes=1, logger=False))
        devices = config.trainer.devices
        config.trainer.devices = devices[:1] if isinstance(devices, list) else 1
        config.return_predictions = False

    # ------------------------------------------------------------------ the commands

    def validate(self, **kwargs: Any) -> None:
        """Validate, and write the metrics if asked to."""
        self._measure("validate", kwargs)

    def test(self, **kwargs: Any) -> None:
        """Test, and write the metrics if asked to."""
        self._measure("test", kwargs)

    def _measure(self, command: str, kwargs: dict[str, Any]) -> None:
        self._hide_hints()
        file = self._request.output_file("", [".json"]) if self._request.output else None
        # The classifiers of the recipes print a better table than Lightning's.
        if command == "test" and hasattr(self.model, "test_report"):
            kwargs["verbose"] = False
        results = getattr(self.trainer, command)(**kwargs)
        if file is not None and self.trainer.is_global_zero:
            metrics = {name.removeprefix("test/"): value for result in results for name, value in result.items()}
            report = getattr(self.model, "test_report", None) or metrics
            if command == "test" and (split := getattr(self.datamodule, "tested_split", None)):
                report = {"split": split, **report}
            try:
                atomic.write(file.resolve(), f"{json.dumps(report, indent=2)}\n".encode())
            except OSError as error:
                raise BadInputError(f"cannot write {file}: {error.strerror}") from error

    def predict(self, **kwargs: Any) -> None:
        """Predict. The recipes write a file."""
        self._hide_hints()
        trainer: Any = self.trainer
        if self._kind is not None:
            predictions = import_module("lightning_dopt.recipes.predictions")
            file = self._request.output_file("predictions.csv", predictions.ENDINGS)
            source = os.path.expanduser(str(self.config["predict"].data.init_args.path))
            if file.exists() and os.path.exists(source) and file.samefile(source):
                raise BadInputError(f"--output {file} is the input; use a different file")
            trainer.callbacks.append(predictions.PredictionFile(str(file)))
        trainer.predict(**kwargs)

    def _hide_hints(self) -> None:
        hide_hints_about(self.model, self._words)
        if self._kind is not None:
            warnings.filterwarnings("ignore", r"Using `DistributedSampler` with the dataloaders")  # ours repeat nothing


def _last_checkpoint(config: Namespace, needed: bool) -> str | None:
    """Return the file that ``ckpt_path: last`` means. Without one, Lightning would evaluate the untrained model."""
    folders = [each.init_args.get("dirpath") for each in components(config.trainer.callbacks)]
    folders = [str(folder) for folder in folders if folder]
    if not folders or config.trainer.num_nodes > 1 or any("://" in folder for folder in folders):
        return None
    found = [file for folder in folders for file in Path(folder).expanduser().glob("last*.ckpt")]
    if found:
        return str(max(found, key=os.path.getmtime))
    if not needed:
        return None
    runs = sorted(file.parts[1] for file in Path("runs").glob("*/checkpoints/last.ckpt"))
    advice = f"pass the --name of a run ({', '.join(runs[:8])})" if runs else "train first, or pass --ckpt_path"
    raise BadInputError(
        f"{folders[0]} has no checkpoint; {advice}. With --ckpt_path null, --model.name itself is evaluated"
    )
