"""``--model.split``: each rank of a pipeline downloads and loads only its own layers."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from typing_extensions import override

from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank.saved import is_low_rank
from lightning_dopt.pretrained import causal_lm, layers
from lightning_dopt.pretrained.weight_files import WeightFiles
from lightning_dopt.strategies import PipelineStrategy
from lightning_dopt.strategies.pipeline.absent import empty_out
from lightning_dopt.strategies.pipeline.runtime import Stage, make_program
from lightning_dopt.strategies.pipeline.runtime.activations import Activations
from lightning_dopt.strategies.pipeline.runtime.family_check import check_found
from lightning_dopt.strategies.pipeline.runtime.found import INSTEAD, FoundFamily, find_family
from lightning_dopt.strategies.pipeline.runtime.found_stage import found_stages
from lightning_dopt.strategies.pipeline.runtime.registered import family_units
from lightning_dopt.tools import release_freed_memory

from ..._common.data_sharing import gather, on_every_rank
from ..._common.errors import InputError
from ..._common.resuming import another_run
from ..._common.wording import listed
from . import loss, memory, pretrained, speeds
from .cuts import Cuts, Device
from .stored import IGNORED

if TYPE_CHECKING:
    from .model import CausalLM

_KEY = "lightning_dopt.split"
_RESERVE = 100e6
"""Bytes that threads and the workspaces of libraries take once training has begun."""
_SCHEDULES = ("eager_1f1b", "1f1b", "gpipe")
"""The schedules with one stage for each rank."""


def require_family(model: nn.Module) -> FoundFamily:
    """Return the family of a model, and refuse one that cannot be cut before each of its blocks."""
    advice = "use --trainer.strategy sharded"
    try:
        family = find_family(model)
        check_found(family, range(1, len(family.groups)))
    except RefusalError as error:
        raise InputError(str(error).replace(INSTEAD, advice)) from error
    if family.needs_call or list(family.groups) != [name for name, _ in family_units(model, family)]:
        raise InputError(f"{type(model).__name__} passes more than the hidden state to its blocks; {advice}")
    return family


class StageLoader:
    """Cuts the model of a module, and loads this rank's stage once the ranks are connected.

    Args:
        module: The module.
        ignored: Patterns of weights in the files that the model may leave out.
        memory_gb: The most memory that the cut may plan with on this rank.
    """

    def __init__(self, module: CausalLM, ignored: Sequence[str], memory_gb: float | None) -> None:
        self._module = module
        self._ignored = ignored
        self._memory_gb = memory_gb
        self._stages: list[Stage] = []
        self.bounds: list[int] = []
        """The first block of each rank, and the number of blocks."""
        self.checksum = 0
        """The checksum of the pretrained weights of all ranks. It equals that of the whole model."""
        self.shape: loss.Shape | None = None
        """Set on the last rank if its stage ends before the head. The model then returns the input of :meth:`loss`."""

    @property
    def _strategy(self) -> Any:
        return self._module.trainer.strategy

    def skeleton(self, attention: str | None, adapters: dict[str, Any]) -> Any:
        """Create the model without its weights."""
        import transformers

        module = self._module
        if int(transformers.__version__.partition(".")[0]) < 5:
            raise InputError("--model.split: needs a newer transformers: pip install 'transformers>=5'")
        if is_low_rank(module.name):
            raise InputError(f"--model.split: {module.name} has low-rank layers; use -c llm/finetune")
        with pretrained.loading(module.name):
            model = layers.skeleton(module.name, module.lora, module.weights_dtype, attention, **adapters)
        stored = getattr(model.config, "quantization_config", None)
        if stored and not stored.get("load_in_4bit"):
            raise InputError(
                f"--model.split: cannot read the quantized weights of {module.name}; use the unquantized model, with "
                "--model.quantize 4"
            )
        if stored or module.quantize:
            pretrained.require_quantization()
        self._family = require_family(model)
        return model

    def check(self, stage: str) -> None:
        """Refuse a Trainer that cannot run a split model, and ranks with different architectures. Collective."""
        strategy = self._strategy
        if stage == "predict":
            raise InputError("--model.split: cannot generate; export the model, and use `dopt predict` or `dopt chat`")
        if not isinstance(strategy, PipelineStrategy):
            raise InputError(
                f"--model.split: needs a pipeline, not {type(strategy).__name__}; use -c llm/finetune_split"
            )
        if strategy.schedule not in _SCHEDULES or strategy.pipeline_size not in (None, strategy.world_size):
            raise InputError(f"--model.split: needs one pipeline, with one of the schedules {', '.join(_SCHEDULES)}")
        if strategy.balance != "parameters":
            raise InputError("--model.split: cuts by memory and speed; remove --trainer.strategy.balance")
        name = self._module.name
        sizes = hash(tuple(p.shape for p in self._module.parameters())) if not self._stages else 0
        ranks = gather(self._module.trainer, (name, os.path.isdir(name), sizes))
        names_on_hub = {name.lower() for name, is_folder, _ in ranks if not is_folder}
        if len(names_on_hub) > 1 or len({sizes for _, _, sizes in ranks}) > 1:
            names = listed(name for name, _, _ in ranks)
            raise InputError(f"the machines have different models or adapters ({names}); run the same command on all")
        if len(self._blocks) < strategy.world_size:
            raise InputError(
                f"--model.name={name}: has {len(self._blocks)} layers, too few for {strategy.world_size} ranks"
            )

    @property
    def _blocks(self) -> list[str]:
        blocks = self._family.blocks
        return [f"{blocks}.{number}" for number in range(len(self._module.model.get_submodule(blocks)))]

    def stages(self) -> list[Stage]:
        """Return the stages of all ranks, with the weights of this rank's. Collective."""
        if not self._stages:
            self._freeze_ties()
            self._choose_bounds()
            self._load()
        return self._stages

    def loss(self, hidden: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of the losses for the input of the head."""
        assert self.shape is not None
        head = self._module.model.get_output_embeddings()
        trained = targets != IGNORED
        return loss.cross_entropy(
            hidden[trained], head.weight, head.bias, targets[trained], self.shape, memory.LOGIT_ROWS
        )

    def save(self, checkpoint: dict[str, Any]) -> None:
        """Note the cut in a checkpoint."""
        checkpoint[_KEY] = self.bounds

    def resume(self, checkpoint: dict[str, Any]) -> None:
        """Load the layers that this rank had, whatever is free now: only it has their optimizer states. Collective."""
        saved = checkpoint.get(_KEY, [])
        if len(saved) == self._strategy.world_size + 1:
            if (self.bounds or self._given_bounds() or saved) != saved:
                raise another_run(self._module.trainer, f"a split before layer(s) {listed(saved[1:-1])}")
            self.bounds = saved
        self.stages()

    # ------------------------------------------------------------------ the cut

    def _say(self, text: str) -> None:
        if self._strategy.local_rank == 0:
            print(text, flush=True)

    def _freeze_ties(self) -> None:
        model = self._module.model
        embeddings = model.get_input_embeddings().weight
        is_on_two_ranks = embeddings is model.get_output_embeddings().weight and self._strategy.world_size > 1
        if is_on_two_ranks and embeddings.requires_grad:
            embeddings.requires_grad_(False)
            self._say(
                "The embeddings are tied to the head, and stay frozen: their gradient would cross the link in every step"
            )

    def _given_bounds(self) -> list[int]:
        """Return the bounds that the user has chosen, if any."""
        given, blocks = self._strategy.split, self._blocks
        if given is None:
            return []
        starts = [number for number, block in enumerate(blocks) if number and block in given]
        if [blocks[number] for number in starts] != given:
            raise InputError(
                f"--trainer.strategy.split={given}: must name layers in order, from {blocks[1]} to {blocks[-1]}"
            )
        return [0, *starts, len(blocks)]

    def _device(self) -> Device:
        strategy = self._strategy
        free = max(0, memory.free_bytes(strategy.root_device, strategy.num_processes) - _RESERVE)
        if self._memory_gb is not None:
            free = min(free, self._memory_gb * 1e9)
        speed = speeds.device_speed(strategy.root_device, self._module.model.dtype)
        return Device(f"rank {strategy.global_rank} ({strategy.root_device})", free, speed)

    def _choose_bounds(self) -> None:
        module, strategy = self._module, self._strategy
        trainer: Any = module.trainer
        devices = [Device(*fields) for fields in gather(trainer, tuple(self._device()))]
        program = make_program(strategy.schedule, strategy.world_size, strategy.num_microbatches)
        needs = memory.Needs(module.model, bool(module.quantize))
        activations = Activations(module.model, self._family, strategy.root_device, self._precision)
        cuts = on_every_rank(
            trainer, lambda: Cuts(module.model, self._family, needs, activations, trainer.datamodule, program, devices)
        )
        # Ranks need different amounts, with other kernels or with activation checkpointing on some of them only.
        cuts.needs_of_ranks = gather(trainer, cuts.own_needs)
        lines = [f"{module.name} is split as in the checkpoint:"]
        if not self.bounds:
            bounds = strategy.broadcast(self._given_bounds() or cuts.best())
            on_every_rank(trainer, lambda: cuts.refuse_unfit(bounds, module.name, self._ways_to_fit()))
            self.bounds = bounds
            lines = [f"{module.name} is split:"]
        for line, device in zip(cuts.lines(self.bounds), devices, strict=True):
            lines.append(f"  {line}; it computes {device.speed / 1e9:,.0f} GFLOP/s")
        self._say("\n".join(lines))

    @contextmanager
    def _precision(self) -> Iterator[None]:
        trainer = self._module.trainer
        with trainer.precision_plugin.forward_context(), self._module.bf16.autocast_under(trainer):
            yield

    def _ways_to_fit(self) -> str:
        module = self._module
        is_used = {
            "--model.lora 8": module.lora,
            "--model.dtype bfloat16": module.weights_dtype == "bfloat16",
            "--model.quantize 4": module.quantize,
            "--model.activation_checkpointing true": memory.recomputes(module.model),
            "a lower --data.context": False,
        }
        return f"add a machine, or use {', '.join(way for way, used in is_used.items() if not used)}"

    # ------------------------------------------------------------------ the weights

    def _load(self) -> None:
        model, strategy = self._module.model, self._strategy
        starts = [len(self._family.before) + first for first in self.bounds[1:-1]]
        stages: list[Stage] = [*found_stages(self._family, starts)]
        own = stages[strategy.global_rank]
        samples = on_every_rank(self._module.trainer, lambda: self._read(own))
        holders: dict[int, list[int]] = {}
        for rank, stage in enumerate(stages):
            for parameter in stage.parameters():
                holders.setdefault(id(parameter), []).append(rank)
        for name, parameter in self._module.named_parameters():
            if strategy.global_rank not in holders[id(parameter)]:
                empty_out(parameter, name, strategy.root_device)
        release_freed_memory()

        self._compare(samples, "differs between the machines; give all the same files")
        shared = {name: p for name, p in model.named_parameters() if len(holders[id(p)]) > 1}
        self._compare(
            {name: causal_lm.checksum_of([p]) for name, p in shared.items() if strategy.global_rank in holders[id(p)]},
            "differs from the weight that it is tied to; give all machines the same files, or set tie_word_embeddings to false",
        )
        frozen = [p for name, p in model.named_parameters() if ".lora_" not in name]
        for rank, parameters in groupby(frozen, lambda p: holders[id(p)][0]):
            if rank == strategy.global_rank:
                self.checksum = causal_lm.checksum_of(parameters, self.checksum)
            self.checksum = strategy.broadcast(self.checksum, rank)
        if own is stages[-1]:
            stages[-1] = self._without_head(own)
        self._stages = stages

    def _read(self, stage: Stage) -> dict[str, int]:
        """Download and load the weights of a stage. Return the samples of the files."""
        module = self._module
        with pretrained.loading(module.name), causal_lm.bars_on_terminals_only():
            files = WeightFiles(module.name)
            reader = layers.LayerReader(module.model, files, bool(module.quantize))
            if missing := reader.missing():
                raise InputError(f"--model.name={module.name}: its files lack weights: {listed(missing, 3)}")
            report = {"missing_keys": [], "unexpected_keys": reader.unexpected()}
            pretrained.check_weights(module.name, self._ignored, report)
            reader.load(set(map(stage.model_name, stage.state_dict())), self._strategy.root_device)
            return files.samples()

    def _compare(self, hashes: dict[str, int], fault: str) -> None:
        """Refuse a tensor that several ranks have with different hashes. Collective."""
        seen: dict[str, int] = {}
        for theirs in gather(self._module.trainer, hashes):
            for name, value in theirs.items():
                if seen.setdefault(name, value) != value:
                    raise InputError(f"--model.name={self._module.name}: {name} {fault}")

    def _without_head(self, stage: Stage) -> Stage:
        """End the last stage before its head if possible, so that the logits of all tokens never exist at once."""
        model = self._module.model
        units = family_units(model, self._family)
        name, head = units[-1]
        if head is not model.get_output_embeddings():
            return stage
        first = len(units) - len(stage.names)
        *_, body, rest = found_stages(self._family, sorted({first, len(units) - 1} - {0}))
        self.shape = loss.shape_after(head, rest.to(self._strategy.root_device), model.config)
        return stage if self.shape is None else _BeforeHead(body, name, head)


class _BeforeHead(Stage):
    """A last stage that holds the head, and leaves it to the loss to apply it."""

    def __init__(self, body: Stage, name: str, head: nn.Module) -> None:
        super().__init__([*body.names, name])
        self.body = body
        self.head = head

    def forward(self, x: Tensor) -> Tensor:
        return self.body(x)

    @override
    def model_name(self, name: str) -> str:
        part, _, rest = name.partition(".")
        return self.body.model_name(rest) if part == "body" else f"{self.names[-1]}.{rest}"
