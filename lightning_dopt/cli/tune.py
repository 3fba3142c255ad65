"""``dopt tune``: which method to take for a link, a model and a run."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from lightning_dopt import plans
from lightning_dopt.cli import names
from lightning_dopt.cli.hints import hide_hints_about, without_hints
from lightning_dopt.cli.methods import add_run, model_and_options
from lightning_dopt.cli.named_model import add_named_model, named_model, needs
from lightning_dopt.cli.parsers import OneLine, count
from lightning_dopt.cli.store import add_store, tune_store
from lightning_dopt.cli.training import DoptCLI
from lightning_dopt.comm import Link
from lightning_dopt.engine.forecast import Shapes, forecast
from lightning_dopt.lightning import DummyLogger, LightningModule, Trainer
from lightning_dopt.strategies.planned.measurement import Measurement, SilenceCallbacks
from lightning_dopt.strategies.planned.planner import choose, report
from lightning_dopt.strategies.planned.planner.run import COPY_SPEEDS
from lightning_dopt_command.errors import BadInputError

FILE = "planned.yaml"
"""Where ``dopt tune -c`` writes its choice."""
FOLLOWED = 20_000
"""Most steps that are forecast one by one."""


def tune(arguments: Sequence[str]) -> str:
    """``dopt tune``: from numbers, or with ``-c`` from measurements."""
    words = names.options(arguments)
    if any(word == "-c" or word.startswith(("-c=", "--config")) for word in words):
        with without_hints():
            return _measured(arguments)
    parser = OneLine(
        prog="dopt tune",
        description="Choose a method for a link, a model and a run. Trains nothing. With -c FILE.yaml, a file of `dopt fit`, it "
        "starts the ranks of this file and measures what is not given.",
    )
    add_run(parser, steps=10_000)
    _add_options(parser)
    _add_facts(parser)
    add_store(parser)
    model, given = model_and_options(parser, parser.parse_args(words))
    model = named_model(model, given)
    if given.store:
        return tune_store(model.shapes, given)
    link = Link(given.mbit or 0.0, given.ms or 0.0)
    step_seconds = 0.1 if given.step_seconds is None else given.step_seconds
    choice = choose(
        given.n,
        model.shapes,
        given.steps,
        link,
        step_seconds,
        given.prefer,
        given.max_loss,
        within=given.within,
        pretrained=given.pretrained,
        validate_every=given.validate_every,
        save_every=given.save_every,
        copy_speed=COPY_SPEEDS[given.device],
        memory=given.memory,
        other_memory=given.other_memory or 0,
        dtype=getattr(torch, given.dtype),
        offloads=given.device == "gpu",
    )
    if given.model_name is None:
        return report(choice)
    return "\n".join([report(choice), *_default_run(model.shapes, link, step_seconds, given)])


def _default_run(shapes: Shapes, link: Link, step_seconds: float, given: Any) -> list[str]:
    """Describe what ``slow_link`` needs without options. A node counts as one rank."""
    steps = min(given.steps, FOLLOWED)
    every = min(filter(None, (given.validate_every, given.save_every)), default=0)
    cost = forecast(
        plans.slow_link(),
        given.n // given.within,
        shapes,
        steps,
        link,
        step_seconds,
        dtype=getattr(torch, given.dtype),
        validate_every=every,
        evaluate="auto",
    )
    return ["", f"strategy='slow_link', in {steps} steps:", *needs(cost, shapes, given)]


def _add_facts(parser: Any) -> None:
    """Add the options for facts that ``-c`` reads from the module and the Trainer."""
    parser.add_argument("--within", type=count, default=1, help="ranks per node; --mbit is then the node's link")
    parser.add_argument("--validate_every", type=int, default=0, help="optimizer steps between two validations")
    parser.add_argument("--save_every", type=int, default=0, help="optimizer steps between two checkpoints")
    parser.add_argument("--device", choices=list(COPY_SPEEDS), default="gpu", help="sets the speed of encoding")
    add_named_model(parser)


def _add_options(parser: Any) -> None:
    parser.add_argument("--mbit", type=float, help="bandwidth of the slowest rank in Mbit/s; 0 is unlimited")
    parser.add_argument("--ms", type=float, help="one-way latency in milliseconds")
    parser.add_argument("--step_seconds", type=float, help="seconds of one inner step of the slowest rank, such as 0.1")
    parser.add_argument("--prefer", choices=["time", "loss"], default="time", help="loss: the lowest loss instead")
    parser.add_argument("--max_loss", type=float, help="highest loss relative to DDP: 0.01 allows 1 %% more")
    parser.add_argument("--pretrained", action="store_true", help="the run fine-tunes trained weights")


def _measured(arguments: Sequence[str]) -> str:
    """Start the ranks of a configuration, let them measure and choose, and write the choice to :data:`FILE`."""
    command = _Tune(
        LightningModule,
        subclass_mode_model=True,
        save_config_callback=None,
        trainer_defaults={"callbacks": SilenceCallbacks()},
        args=["fit", *arguments],
    )
    strategy = command.trainer.strategy
    assert isinstance(strategy, Measurement)
    if not strategy.is_global_zero:
        return ""
    if strategy.choice is None:
        raise BadInputError("there is one rank, or nothing to train: set --trainer.devices or --trainer.num_nodes")
    Path(FILE).write_text(f"trainer:\n  {strategy.choice.best.yaml}\n", encoding="utf-8")
    return f"wrote {FILE}: add `-c {FILE}` to `dopt fit -c ...`"


class _Tune(DoptCLI):
    """``dopt fit`` that ends after a few steps."""

    _reports = False

    def add_arguments_to_parser(self, parser: Any) -> None:
        """Add the numbers that need not be measured."""
        _add_options(parser)
        parser.add_argument("--steps", type=count, help="optimizer steps, if the Trainer does not know them")

    def instantiate_trainer(self, **options: Any) -> Trainer:
        """Replace the strategy and the loggers of the configuration."""
        given = self.config_init[self.subcommand]
        hide_hints_about(self.model, self._words)
        link = None if given.mbit is None and given.ms is None else Link(given.mbit or 0.0, given.ms or 0.0)
        known = {name: given[name] for name in ("prefer", "max_loss", "steps", "step_seconds")}
        strategy = Measurement(**known, link=link, pretrained=given.pretrained or None)
        given.ckpt_path = None  # a resumed run would measure nothing
        return super().instantiate_trainer(
            strategy=strategy, logger=DummyLogger(), num_sanity_val_steps=0, enable_model_summary=False, **options
        )
