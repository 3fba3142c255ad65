"""Modules that load only their own stage, and their checkpoints. No rank ever has the whole model in its memory."""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Callable
from itertools import accumulate
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.rank_reader import Main
from lightning_dopt.checkpoints.resume import ordinary
from lightning_dopt.comm import outside, plain
from lightning_dopt.comm.groups import device_of
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import TrainerFn, rank_zero_warn
from lightning_dopt.strategies.pipeline.absent import is_absent
from lightning_dopt.strategies.pipeline.checkpoints import KEY, PipelineCheckpoints, State
from lightning_dopt.strategies.pipeline.ranks import PipelineRanks
from lightning_dopt.strategies.pipeline.runtime import Stage

IN_RANK_FILES = "lightning_dopt.in_rank_files"
"""Entry of a main file that lists the entries which only the ranks' files have."""
FEW_WEIGHTS = 1 << 22
"""Rank 0 gets the trained weights with every checkpoint if they are at most this many, or a tenth of the model."""
_ALIGNMENT = 64


class StageLoader(Protocol):
    """The attribute ``stage_loader`` of a module that cuts and loads its network itself."""

    def stages(self) -> list[Stage]:
        """Return one stage for each rank. The weights of other ranks' stages are absent. Collective."""


def loader_of(module: Any) -> StageLoader | None:
    """Return the loader of a module's stages, if it has one."""
    return getattr(module, "stage_loader", None)


def refuse_without_weights(main: State, path: Any) -> None:
    """Refuse a main file if the weights have stayed with their ranks."""
    if "state_dict" in main.get(IN_RANK_FILES, ()):
        raise RefusalError(
            f"{path}: the weights stay on their machines until training ends; use `dopt stop`, "
            f"or else end the run with the same commands and --trainer.max_steps {main['global_step'] + 1}"
        )


class OwnStageCheckpoints(PipelineCheckpoints):
    """Each rank saves and resumes its own weights and optimizer states, so that they do not cross the link.

    The main file is for the export. It always has adapters; a model that is trained whole is in it once training has ended.
    """

    def __init__(self, strategy: PipelineRanks) -> None:
        super().__init__(strategy)
        self._has_ended = False
        self._hashes: dict[str, int] = {}
        """The hashes of the weights that this rank has sent last. Several callbacks may save the same step."""
        self._received: State = {}

    @override
    def begin(self) -> None:
        self._has_ended = False
        self._hashes = {}
        self._received = {}
        super().begin()

    @override
    def end(self) -> None:
        self._has_ended = True
        super().end()

    @override
    def state_dict(self) -> State:
        """This rank's part of the state dict."""
        state = self.strategy._module.state_dict()
        return {name: value for name, value in state.items() if not is_absent(value)}

    @override
    def optimizer_state(self, optimizer: Optimizer) -> State:
        """This rank's part of an optimizer's state."""
        return optimizer.state_dict()

    @override
    def _write(self, checkpoint: State, path: Any, write: Callable[[State, Any], None], storage_options: Any) -> None:
        s = self.strategy
        if "optimizer_states" not in checkpoint:
            whole_files.finish(s.checkpoint_io)
            write(checkpoint | {"state_dict": self._collect(checkpoint["state_dict"])}, path)
            return
        own = self._own_state(checkpoint) | {"checkpoint": checkpoint}
        save = s.store.write(path, int(checkpoint["global_step"]), own, storage_options)
        main = ordinary(checkpoint) | {KEY: self._pointer(save.tag), IN_RANK_FILES: ["optimizer_states"]}
        if self._has_ended or self._trains_few_weights():
            main["state_dict"] = self._collect(checkpoint["state_dict"])
        else:
            main[IN_RANK_FILES].append("state_dict")
        for entry in main[IN_RANK_FILES]:
            del main[entry]
        s.store.commit(save, lambda: write(main, save.path))

    def _trains_few_weights(self) -> bool:
        """Collective: ranks count quantized weights differently, so rank 0 decides."""
        parameters = list(self.strategy._module.parameters())
        trained = sum(p.numel() for p in parameters if p.requires_grad)
        return self.strategy.broadcast(trained <= max(FEW_WEIGHTS, sum(p.numel() for p in parameters) / 10))

    def _collect(self, own: State) -> State:
        """Return the state dict of all stages on rank 0, with the weights of the others in a mapped file. Collective."""
        s = self.strategy
        with s._name_failed_rank("weights for a checkpoint"):
            if s.global_rank:
                self._send_changed(own)
                return own
            # The folder for temporary files may be in memory.
            folder = s._module.trainer.default_root_dir
            if not os.access(folder, os.W_OK):
                folder = tempfile.gettempdir()
            for rank in range(1, s.world_size):
                self._received |= _receive(rank, s._module.state_dict(), folder)
            return own | self._received

    def _send_changed(self, state: State) -> None:
        parts = self.strategy.parts
        assert parts is not None
        own = {name: state[name] for name, ranks in parts.holders.items() if ranks[0] == parts.rank and name in state}
        before = self._hashes
        self._hashes = dict(zip(own, digests(own.values()), strict=True))
        _send({name: value for name, value in own.items() if self._hashes[name] != before.get(name)})

    @override
    def load(self, path: Any, read: Callable[[Any], State]) -> State:
        """Read this rank's file. The main file is sent only to evaluate on another number of ranks. Collective."""
        s = self.strategy
        fitting = s._module.trainer.state.fn == TrainerFn.FITTING
        found = s.store.find(path, read, KEY, "ranks")
        pointer = found.entry or {}
        if not pointer.get("own_stages"):
            return self._load_found(found, path)
        if pointer["layout"] != s.layout:
            if fitting:
                raise RefusalError(
                    f"{path} is split over {pointer['layout']}, and this run has {s.layout}; continue with as many, or start "
                    "a new run with another --name"
                )
            return self._load_found(found, path)
        # It may hold the weights of all stages.
        found.state, found.released = None, found.state is not None
        mine, absent = s.store.read_own(found, str(pointer["ranks"]))
        if mine is None:
            return self._load_weights_alone(found, path, absent[0])
        checkpoint: State = mine.pop("checkpoint")
        if fitting:
            self._restored = {**mine, "written_by": pointer["pipeline"], "path": path}
            self.resume.load_state(mine["resume"], checkpoint)
        return checkpoint

    def _load_weights_alone(self, found: Main, path: Any, absent: int) -> State:
        """Continue from the main file after the loss of a rank's file, if it has all trained weights. Collective."""
        has_weights = self.strategy.gather(found.state is not None and "state_dict" in found.state)
        if not any(has_weights.values()):
            raise RefusalError(
                f"{path}.replicas lacks the file of rank {absent}, which has its layers; restore it, or start a new run "
                "with another --name"
            )
        rank_zero_warn(
            f"{path}.replicas lacks the file of rank {absent}: the weights are restored; the optimizer states and the position "
            "within the epoch start again"
        )
        main = self.strategy.store.whole(found)
        del main[KEY], main[IN_RANK_FILES]
        return main | {"optimizer_states": []}

    @override
    def _pointer(self, tag: str) -> State:
        return super()._pointer(tag) | {"own_stages": True}

    @override
    def _for_optimizer(self, state: State) -> State:
        return state  # there may be no room for a copy


def _send(state: dict[str, Tensor]) -> None:
    plain.send(list(state), 0)
    tensors = [tensor.to(device_of()).contiguous() for tensor in state.values()]
    for work in [dist.isend(tensor, 0) for tensor in tensors]:
        assert work is not None
        work.wait()
    outside.count(sum(tensor.nbytes for tensor in tensors))


def _receive(source: int, like: State, folder: str) -> dict[str, Tensor]:
    names = plain.receive(source)
    tensors = _on_disk([like[name] for name in names], folder)
    if device_of().type == "cpu":
        # All receives start at once; one after the other, each would cost a round trip.
        for work in [dist.irecv(tensor, source) for tensor in tensors]:
            assert work is not None
            work.wait()
    else:
        for tensor in tensors:
            buffer = torch.empty_like(tensor, device=device_of())
            dist.recv(buffer, source)
            tensor.copy_(buffer)
    return dict(zip(names, tensors, strict=True))


def _on_disk(like: list[Tensor], folder: str) -> list[Tensor]:
    """Create tensors in a file without a name. The system can drop them from memory, and removes the file with the last."""
    starts = list(accumulate((_ALIGNMENT * (tensor.nbytes // _ALIGNMENT + 1) for tensor in like), initial=0))
    size = starts.pop() + 1  # an empty file cannot be mapped
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(size)
        if hasattr(os, "posix_fallocate"):  # a full disk then raises an error here, and no SIGBUS later
            os.posix_fallocate(file.fileno(), 0, size)
        memory = mmap.mmap(file.fileno(), size)
    return [
        torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=start).view(tensor.shape)
        for tensor, start in zip(like, starts, strict=True)
    ]
