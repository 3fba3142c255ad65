"""The arguments with which a module calls its network, found before any loop runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lightning_dopt._utils.tensors import map_tensors
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.pipeline.runtime import Replay
from lightning_dopt.strategies.pipeline.runtime.calls import Call
from lightning_dopt.strategies.pipeline.traces import without_traces

_STEPS = {"fit": "training_step", "validate": "validation_step", "test": "test_step", "predict": "predict_step"}


def example_call(module: LightningModule, network: str) -> Call | None:
    """Return the ``example_input_array``, unless the step passes more for two samples; ``None`` without either."""
    device = next((p.device for p in module.parameters() if not p.is_meta), torch.device("cpu"))
    call = _given(module.example_input_array)
    if call is None or call.is_one_tensor:
        seen = _seen(module, network, device)
        if call is None or (seen is not None and not seen.is_one_tensor):
            call = seen
    return map_tensors(call, lambda tensor: tensor.to(device))


def _given(example: Any) -> Call | None:
    if isinstance(example, Mapping):
        return Call((), dict(example))
    if isinstance(example, tuple | list):
        return Call(tuple(example), {})
    return Call.of(example) if isinstance(example, Tensor) else None


def _seen(module: LightningModule, network: str, device: torch.device) -> Call | None:
    trainer: Any = module.trainer
    random = rng_state()
    try:
        batch = _two_samples(loops.fresh_loaders(trainer))
        if batch is None:
            return None
        with without_traces(module):
            batch = loops.on_device(trainer, trainer.precision_plugin.convert_input(batch), device)
            return Replay(module, network, _STEPS[trainer.state.fn.value], others=True).call(batch)
    except Exception:  # the step may need what a later hook prepares; a real fault comes again in the loop
        return None
    finally:
        set_rng_state(random)


def _two_samples(loader: Any) -> Any:
    """Make a batch without starting the loader, which could move its generator or use up a part of its stream."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return None
    if loader.batch_sampler is None:
        return loader.collate_fn(loader.dataset[0])
    return loader.collate_fn([loader.dataset[0], loader.dataset[1]])
