"""``dopt export``: write the model of a checkpoint for other tools."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from jsonargparse import get_loader
from torch import nn

from lightning_dopt.cli.models import checkpoint_of
from lightning_dopt.cli.parsers import OneLine
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import export_checkpoint
from lightning_dopt.files import yaml_text
from lightning_dopt.lightning import LightningModule, pytorch  # type: ignore[attr-defined]
from lightning_dopt_command.store import kept, series
from lightning_dopt_command.store.credentials import OPTIONS_HELP, parse_options


def export(words: Sequence[str]) -> str:
    """Run ``dopt export``."""
    given = _parser().parse_args(list(words))
    start = partial(_module, given.config) if given.config else None
    options = parse_options(given.store_options)
    try:
        return export_checkpoint(
            series.address_of(checkpoint_of(given.checkpoint), given.run),
            given.folder,
            overwrite=given.overwrite,
            trust=given.trust,
            start=start,
            store_options=options,
            merge=given.merge,
            base=given.base,
            step=given.step,
        )
    except ModuleNotFoundError as error:
        raise ImportError(f"needs {error.name}: pip install transformers peft safetensors timm") from error


def _module(config: str) -> nn.Module:
    """Create the module of a run as ``dopt fit`` did: after the run's seed is set."""
    parser = OneLine(prog="dopt export")
    parser.add_subclass_arguments(LightningModule, "model", required=True)
    settings = get_loader("yaml")(yaml_text(config))
    if not isinstance(settings, dict) or "model" not in settings:
        raise RefusalError(f"--config={config}: has no entry 'model'; pass the config.yaml next to the run's logs")
    if type(seed := settings.get("seed_everything")) is int:
        pytorch.seed_everything(seed, verbose=False)
    return parser.make(parser.parse_object({"model": settings["model"]})).model


def _parser() -> OneLine:
    parser = OneLine(
        prog="dopt export",
        description="Write the mean model of a checkpoint for transformers, peft or timm; any other as safetensors.",
    )
    parser.add_argument(
        "checkpoint",
        help="a checkpoint, also sharded or at s3://...; a folder such as runs/NAME; or a hosted run, as for `dopt status`",
    )
    parser.add_argument("folder", help="where to write the model")
    parser.add_argument(
        "--merge", action="store_true", help="write a whole model from LoRA; also takes an exported adapter"
    )
    parser.add_argument("--base", help="with --merge: the adapter's base model, if it has moved")
    parser.add_argument("--overwrite", action="store_true", help="replace a model in the folder; other files stay")
    parser.add_argument("--trust", action="store_true", help="also load a checkpoint with objects that may run code")
    parser.add_argument(
        "-c", "--config", help="the run's config.yaml, if the weights that it began with are not stored"
    )
    parser.add_argument("--step", type=int, metavar="N", help=kept.STEP_HELP)
    parser.add_argument("--run", type=int, metavar="N", help=series.HELP)
    parser.add_argument("--store_options", help=OPTIONS_HELP)
    return parser
