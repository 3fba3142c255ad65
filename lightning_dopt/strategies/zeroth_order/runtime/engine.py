"""Training by losses alone: each rank measures slopes along random directions, and all take the same step."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.groups import device_of
from lightning_dopt.comm.process_group import ProcessGroupWorld
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.errors import RefusalError

from .byte import NOT_FINITE, encode
from .directions import Weights
from .updates import Rates, Settings, UpdateLog

_LABEL = "slopes"
_PAIR = 2


class ZerothOrder:
    """Estimates gradients by differences of losses, and sends a byte for each.

    A step has one or several batches, and the same directions for all of them:

    * :meth:`measure` evaluates the loss at ``x + eps z`` and ``x - eps z`` for each of this rank's directions ``z``;
    * :meth:`step` gathers the slopes ``p = (above - below) / (2 eps)`` of all ranks and moves the weights by ``-lr mean(p z)``.

    All ranks must start with equal weights. They stay equal, bit for bit.

    With ``parallel_passes``, ranks ``2k`` and ``2k + 1`` have the same directions and batches. One evaluates the loss at
    ``x + eps z``, the other at ``x - eps z``, and each sends its loss instead of a byte. The weights and the log are, bit for
    bit, those of half as many ranks that evaluate both.

    Args:
        world: Gathers the bytes.
        samples: Directions of each rank in a step.
        shared: Use the same directions on all ranks.
        eps: See :class:`Weights`.
        density: See :class:`Weights`.
        seed: Seed of the directions.
        parallel_passes: Evaluate the two losses of a direction on two ranks. The number of ranks must be even.

    Raises:
        ValueError: ``parallel_passes`` with an odd number of ranks.

    Sources: MeZO, Malladi et al., arXiv 2305.17333 (directions from seeds, weights in place); "Just One Byte (per gradient)",
    Zelikman et al., arXiv 2306.10015 (own directions for each rank, a byte for each slope); DistZO2, Wang et al., arXiv
    2507.03211 (parallel passes). Directions are of random signs, as in SPSA (Spall, 1992).
    """

    def __init__(
        self,
        world: World,
        samples: int = 1,
        shared: bool = False,
        eps: float = 1e-3,
        density: float = 1.0,
        seed: int = 0,
        parallel_passes: bool = False,
    ) -> None:
        if parallel_passes and world.size % _PAIR:
            raise RefusalError(
                f"{type(self).__name__}(parallel_passes=True): needs an even number of ranks, there are {world.size}"
            )
        self.world, self.samples, self.shared = world, samples, shared
        self.eps, self.density, self.seed = eps, density, seed
        self.parallel_passes = parallel_passes
        self._readers = _PAIR if parallel_passes else 1  # ranks with the same batches and directions
        self.updates = UpdateLog()
        self.losses = self._no_losses()
        """The losses since the last step, shape (samples, 2): at ``x + eps z`` and at ``x - eps z``, summed over the batches."""
        self.inputs = 0
        """A checksum of what the passes since the last step depend on besides the weights."""

    def _no_losses(self) -> Tensor:
        return torch.zeros(self.samples, 2, dtype=torch.float64)

    @property
    def slopes(self) -> list[float]:
        """The slopes that this rank has measured since the last step."""
        return self._slopes(*self.losses.unbind(1)).tolist()

    def _slopes(self, above: Tensor, below: Tensor) -> Tensor:
        return (above - below) / (2 * self.weights.eps)

    def train(
        self, parameters: Mapping[str, Tensor], groups: Sequence[int], still_rows: Sequence[int | None] = ()
    ) -> None:
        """Set the parameters that are trained, the optimizer's group of each, and its row that must not move, if any."""
        weights = Weights(list(parameters.values()), self.eps, self.density, still_rows)
        self.settings = Settings(
            tuple(parameters),
            tuple(groups),
            self.world.size // self._readers,
            self.samples,
            self.shared,
            weights.eps,
            self.density,
            self.seed,
            tuple(still_rows),
        )
        self.weights = weights

    def measure(self, loss: Callable[[], float], weight: float = 1.0, inputs: int = 0) -> None:
        """Add the losses of a batch.

        Args:
            loss: Evaluates the loss of the batch with the present weights.
            weight: Weight of the batch in the step.
            inputs: With parallel passes, a checksum of the batch and of everything else that must be equal on both ranks.
        """
        self.weights.settle()
        passes = [self.world.rank % _PAIR] if self.parallel_passes else [0, 1]
        for sample in range(self.samples):
            seed = self.settings.direction(len(self.updates), self.world.rank // self._readers, sample)
            for column in passes:
                with self.weights.moved(seed, (1, -1)[column]):
                    self.losses[sample, column] += weight * loss()
        self.inputs = key(self.inputs, inputs)

    def step(self, rates: Rates, calls: bool = False) -> Comm[bool]:
        """Take a step with the slopes of all ranks. Collective.

        Args:
            rates: Learning rate and weight decay of each group.
            calls: Whether this rank has something to say to all others; that takes a second message.

        Returns:
            Whether a rank calls.

        Raises:
            FloatingPointError: on all ranks, if the loss of one is not finite.
            ValueError: on all ranks, if the two of a direction have had different ``inputs``.
        """
        own = self._message(self.losses)
        messages = yield from self._gather(self._message(self.losses * math.nan) if calls else own, _LABEL)
        called = False
        if self._not_finite(messages):
            messages = yield from self._gather(torch.cat([own, own.new_tensor([calls])]), "calls")
            called, messages = bool(messages[:, -1].any()), messages[:, :-1].contiguous()
        wrong = self._not_finite(messages)
        if wrong:
            raise FloatingPointError(
                f"step {len(self.updates) + 1}: the loss of rank(s) {', '.join(map(str, wrong))} is not finite; use a smaller "
                "learning rate"
            )
        codes = self._codes(messages)
        slopes = self.settings.slopes(len(self.updates), codes)
        self.weights.descend(slopes, [rates[group] for group in self.settings.groups])
        self.updates.append(self.settings, codes, rates)
        self.losses, self.inputs = self._no_losses(), 0
        return called

    # ------------------------------------------------------------------ messages

    def _gather(self, message: Tensor, label: str) -> Comm[Tensor]:
        """Gather messages of the host from all ranks, by way of the device if the world takes no others."""
        if isinstance(self.world, ProcessGroupWorld) and self.world.size > 1:
            message = message.to(device_of(self.world.group))
        rows: Tensor = yield self.world.all_gather(message, label)
        return rows.cpu()

    def _message(self, losses: Tensor) -> Tensor:
        """The slopes as a byte each; with parallel passes the losses of this rank, and the checksum of its inputs."""
        if not self.parallel_passes:
            return encode(self._slopes(*losses.unbind(1)))
        inputs = torch.tensor([self.inputs]).view(torch.float64)
        return torch.cat([losses[:, self.world.rank % _PAIR], inputs]).view(torch.uint8)

    def _losses(self, messages: Tensor) -> Tensor:
        """The losses in messages of parallel passes, shape (ranks, samples)."""
        return messages.view(torch.float64)[:, :-1]

    def _not_finite(self, messages: Tensor) -> list[int]:
        """The ranks that have sent a number that is not finite."""
        wrong = ~self._losses(messages).isfinite() if self.parallel_passes else messages == NOT_FINITE
        return wrong.any(1).nonzero().flatten().tolist()

    def _codes(self, messages: Tensor) -> Tensor:
        """The slopes of a step as a byte each.

        Raises:
            ValueError: two ranks of a pair have had different inputs.
        """
        if not self.parallel_passes:
            return messages
        inputs = messages.view(torch.int64)[:, -1]
        unequal = (inputs[::_PAIR] != inputs[1::_PAIR]).nonzero().flatten().tolist()
        if unequal:
            rank = _PAIR * unequal[0]
            raise RefusalError(
                f"parallel_passes=True: in step {len(self.updates) + 1} ranks {rank} and {rank + 1} have different batches or "
                "random numbers; both must load the same data, as with Lightning's own sampler, or use parallel_passes=False"
            )
        losses = self._losses(messages)
        return encode(self._slopes(losses[::_PAIR], losses[1::_PAIR]))
