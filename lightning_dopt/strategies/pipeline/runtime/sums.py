"""Sum gradients of parameters that several ranks of a pipeline hold, and clip by the norm over all ranks."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import torch
from torch import Tensor, nn

from lightning_dopt.compress._wire import as_bytes, section

from .messages import tag
from .p2p import P2P, Comm, PendingReceive
from .program import Program
from .tied import Tie


class GradientSums:
    """Gradient sums and gradient norm, from the side of one rank.

    Args:
        program: The schedule, which places the stages.
        stages: The modules of this rank by ``(pipe, stage)``.
        p2p: Sends to the other ranks and receives from them.
    """

    def __init__(self, program: Program, stages: Mapping[tuple[int, int], nn.Module], p2p: P2P) -> None:
        self.program, self.stages, self.p2p = program, stages, p2p
        self.ties: list[Tie] = []
        """Parameters that several ranks train."""
        self._copies: dict[tuple[int, int], tuple[list[nn.Parameter], PendingReceive]] = {}

    def parameters(self) -> list[nn.Parameter]:
        """The parameters of this rank, each once."""
        return list(dict.fromkeys(p for held in sorted(self.stages) for p in self.stages[held].parameters()))

    def clip(self, max_norm: float, only: Collection[nn.Parameter] | None = None) -> Comm[Tensor]:
        """Scale all gradients such that their norm over all stages is at most ``max_norm``. Returns the norm before."""
        own = torch.zeros(1, dtype=torch.float64)
        chosen = None if only is None else {id(p) for p in only}
        clipped = [p for p in self.parameters() if p.grad is not None and (chosen is None or id(p) in chosen)]
        counted = {id(p) for (pipe, _), stage in self.stages.items() if pipe == 0 for p in stage.parameters()}
        counted -= {id(p) for tie, p in self._tied() if tie.ranks[0] != self.p2p.rank}
        for p in clipped:
            if id(p) in counted and p.grad is not None:  # copies of a stage, or of a parameter, count once
                own += p.grad.detach().double().square().sum().cpu()
        number, total = self._tag("norm"), torch.zeros(1, dtype=torch.float64)
        others = [peer for peer in range(self.p2p.size) if peer != self.p2p.rank]
        for peer in others:
            self.p2p.isend(peer, number, own, "norms")
        for peer in range(self.p2p.size):  # in a fixed order, so that all ranks get the same sum
            total += (yield self.p2p.irecv(peer, number, torch.zeros_like(own), "norms")) if peer in others else own
        self.p2p.finish()
        norm = total.sqrt().view(())
        factor = min(1.0, max_norm / (float(norm) + 1e-6))  # as torch's clip_grad_norm_
        for p in clipped:
            if p.grad is not None and factor < 1.0:
                p.grad.mul_(factor)
        return norm

    def send_copy(self, pipe: int, stage: int) -> None:
        """Exchange the gradients of a stage with the rank that has its other copy, without waiting.

        Call it after the last backward of this copy; its gradients must not change until :meth:`sum_copies` has added the others.
        """
        parameters = [p for p in self.stages[pipe, stage].parameters() if p.requires_grad]
        for p in parameters:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad  # both copies must send the same layout
        pieces = [as_bytes(p.grad) for p in parameters if p.grad is not None]
        if not pieces:
            return
        mine, peer = torch.cat(pieces), self.program.rank_of(1 - pipe, stage)
        self.p2p.isend(peer, self._tag("gradient sum", pipe, stage), mine, "gradient sums")
        number = self._tag("gradient sum", 1 - pipe, stage)
        other = self.p2p.irecv(peer, number, torch.empty_like(mine), "gradient sums")
        self._copies[pipe, stage] = parameters, other

    def sum_copies(self) -> Comm[None]:
        """Sum the gradients of both copies of every stage; the results are bitwise equal."""
        for pipe, stage in sorted(self.stages.keys() - self._copies.keys()):  # a short batch did not reach them
            self.send_copy(pipe, stage)
        copies, self._copies = self._copies, {}
        for parameters, pending in copies.values():
            other, start = (yield pending), 0
            for p in parameters:
                assert p.grad is not None
                p.grad.add_(section(other, start, p.numel(), p.dtype).view(p.shape))
                start += p.grad.nbytes

    def _tied(self) -> list[tuple[Tie, nn.Parameter]]:
        """The parameters of this rank that other ranks train, too."""
        mine = [(tie, tie.ranks.index(self.p2p.rank)) for tie in self.ties if self.p2p.rank in tie.ranks]
        return [(tie, self.stages[0, tie.places[k][0]].get_parameter(tie.places[k][1])) for tie, k in mine]

    def sum_ties(self) -> Comm[None]:
        """Sum the gradients of each shared parameter over its ranks; the results are bitwise equal."""
        tied = [(tie, p) for tie, p in self._tied() if p.requires_grad]
        number = self._tag("tied gradient")
        for tie, p in tied:
            p.grad = torch.zeros_like(p) if p.grad is None else p.grad
            for peer in tie.ranks:
                if peer != self.p2p.rank:
                    # A copy: the gradient is zeroed below, while the send may be pending.
                    self.p2p.isend(peer, number, p.grad.clone(memory_format=torch.contiguous_format), "tied gradients")
        for tie, p in tied:
            assert p.grad is not None
            mine, total = p.grad.clone(), p.grad.zero_()
            for peer in tie.ranks:  # in a fixed order, so that all ranks get the same sum
                if peer == self.p2p.rank:
                    total.add_(mine)
                else:
                    buffer = torch.empty_like(mine, memory_format=torch.contiguous_format)
                    total.add_((yield self.p2p.irecv(peer, number, buffer, "tied gradients")))

    def _tag(self, kind: str, pipe: int = 0, place: int = 0) -> int:
        return tag(self.program, kind, pipe, place, 0)
