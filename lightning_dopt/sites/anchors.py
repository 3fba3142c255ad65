"""The arithmetic of a site, on the host or on its device: anchors, outer optimizers, error feedback, messages."""

from __future__ import annotations

import math
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import IO, Any

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt._utils.tensors import map_tensors
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine import own_steps, staging
from lightning_dopt.engine.side_stream import has_streams
from lightning_dopt.flat import stacks
from lightning_dopt.flat.slots import Field
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.optimizers import clear_momentum
from lightning_dopt.plan import Sync
from lightning_dopt_command.store.client import DamagedError
from lightning_dopt_command.store.log import NUMBER_LIMIT, Offer

from . import compact, pretrained, trees, unmoved
from .fragments import FlatFragment, StoredPiece
from .layout import Round
from .pretrained import Lookup

FINGERPRINT = 256
"""Values of a fragment that sites compare."""
QUARTER_FINGERPRINT = 32
"""The same if the rounds fit the link. They are frequent, and their records stay for ever."""
TOLERANCE = 1e-4
"""Relative distance of fingerprints above which a site reloads. Different hardware causes about 1e-7."""
IN_MEMORY = 1 << 24
"""Bytes up to which nothing passes through a temporary file."""
_MOMENTUM = "momentum_buffer"


class Anchor:
    """The anchor of a fragment with its outer optimizer, which all sites share, and this site's error feedback.

    Args:
        fragment: The layout of the fragment.
        values: The first values of the anchor; they are not copied.
        sends: Whether its changes are encoded, and so need error feedback.
    """

    def __init__(self, fragment: FlatFragment, values: Tensor, sends: bool = True) -> None:
        self.fragment = fragment
        self.values = values
        self.outer = fragment.sync.outer
        self._views = [field.of(values) for field in fragment.fields]
        self.reset_optimizer()
        self.residuals: dict[str, Tensor] = {}
        _, memory = as_compressor(fragment.sync.codec)
        if sends and memory is not None:
            self.residuals = memory.state(values)
        count = _fingerprint_length(fragment)
        generator = torch.Generator().manual_seed(0)  # all sites compare the same places
        self._places = torch.randint(max(fragment.numel, 1), (count,), generator=generator, device="cpu")

    def copy(self) -> Anchor:
        """Return a copy on the host with the state of the outer optimizer, for a site that continues alone."""
        other = Anchor(self.fragment, self.values.to("cpu", copy=True), sends=False)
        if self.optimizer is not None and other.optimizer is not None:
            state = map_tensors(self.optimizer.state_dict(), lambda tensor: tensor.to("cpu", copy=True))
            other.optimizer.load_state_dict(state)
        return other

    def move_to(self, device: torch.device) -> None:
        """Keep the values, the outer optimizer's state and the error feedback on a device from now on."""
        if self.values.device == device:
            return
        before = self.optimizer
        self.values = self.values.to(device)
        self._views = [field.of(self.values) for field in self.fragment.fields]
        self.reset_optimizer()
        if before is not None and self._optimizer is not None:
            self._optimizer.load_state_dict(before.state_dict())
        self.residuals = {name: residual.to(device) for name, residual in self.residuals.items()}

    def reset_optimizer(self) -> None:
        """Let the outer optimizer begin again."""
        self._optimizer: torch.optim.Optimizer | None = None
        if self.outer is not None:
            self._optimizer = self.outer.build(self._views)
        self._offloaded: IO[bytes] | None = None

    @property
    def optimizer(self) -> torch.optim.Optimizer | None:
        """The outer optimizer, with its state back in memory."""
        if self._optimizer is not None and self._offloaded is not None:
            with self._offloaded as file:
                self._optimizer.load_state_dict(trees.read(file))
            self._offloaded = None
        return self._optimizer

    def offload(self) -> None:
        """Move the outer optimizer's state to a temporary file until it is needed, if it is large and the disk has ample room."""
        is_large = self.values.is_cpu and self.values.nbytes > IN_MEMORY
        if self._optimizer is None or not self._optimizer.state or not is_large:
            return
        with suppress(OSError):  # then it stays in memory
            if shutil.disk_usage(tempfile.gettempdir()).free > 10 * self.values.nbytes:
                file = tempfile.TemporaryFile()  # noqa: SIM115
                file.writelines(trees.stream(self._optimizer.state_dict()))
                file.flush()  # a full disk must show before the state is cleared
                self._offloaded = file
                self._optimizer.state.clear()

    def signal(self, piece: StoredPiece, live: Tensor, written: bool) -> Tensor:
        """Return what is sent: ``anchor - live``, or the values of written weights and of buffers; for one piece.

        A late change of running statistics would be added to statistics that have moved as far already. Buffers are sent
        without infinities that they have always had, as in masks.
        """
        own = live[piece.start : piece.stop]
        anchor = self.values[piece.start : piece.stop]
        if self.fragment.buffers:
            return own.where(anchor.isfinite(), 0.0)
        if written or self.fragment.pools:  # then the caller has read the gradients instead
            return own
        return anchor - own

    def is_finite(self, live: Tensor, written: bool) -> bool:
        """Return whether all that would be sent is finite."""
        return all(math.isfinite(float(self.signal(piece, live, written).sum())) for piece in self.fragment.pieces)

    def encode(
        self,
        live: Tensor,
        offer: Offer,
        due: Round,
        site: int,
        on_decoded: Callable[[StoredPiece, Tensor], None] | None = None,
    ) -> tuple[dict[int, Tensor], float]:
        """Return the messages of an offer by piece, and the squared norm of what they decode to. Updates error feedback."""
        messages = {}
        square = 0.0
        sync = self.fragment.sync_in(due.period, offer.signs)
        _, memory = as_compressor(sync.codec)
        # Written weights are sent exactly, so they leave no error to feed back.
        if offer.written:
            memory = None
        is_tail = offer.reached < offer.step
        for planned, values in self._changes(live, sync, is_tail, offer.written):
            piece = planned.of(offer)
            state = {name: residual[piece.start : piece.stop] for name, residual in self.residuals.items()}
            with phase("encode"):
                if memory is not None:
                    values = memory.load(values, state)
                messages[piece.number] = piece.encode(values, offer.step, site)
                # Error feedback and the norm need the values that the other sites will decode.
                decoded = torch.zeros_like(values)
                piece.decode_add(messages[piece.number], offer.step, decoded, 1.0)
                if on_decoded is not None:
                    on_decoded(piece, decoded)
                if memory is not None:
                    memory.sent(decoded, state)
                square += _square(piece, decoded)
            # They would stay in memory while the next piece is made.
            del values, decoded
            piece.release()
        return messages, square

    def _changes(self, live: Tensor, sync: Sync, is_tail: bool, written: bool) -> Iterator[tuple[StoredPiece, Tensor]]:
        """Yield each piece with what is sent of it. The last change of a run is averaged as it is, without shaping."""
        if sync.shapes_changes and not (written or is_tail):
            shaped = self._shaped(live, sync)
            for piece in self.fragment.pieces:
                yield piece, next(shaped)  # zip would keep a piece in memory while the next is made
            return
        for piece in self.fragment.pieces:
            yield piece, self.signal(piece, live, written)

    def _shaped(self, live: Tensor, sync: Sync) -> Iterator[Tensor]:
        """Yield the shaped change piece by piece, so that it is never in memory as a whole.

        Shaping needs whole tensors, but a piece may end within one. The rest of that tensor begins the next piece.
        """
        stretches = self._stretches()
        rest = live.new_empty(0)
        for piece in self.fragment.pieces:
            parts = [rest]
            length = len(rest)
            while length < piece.numel:
                with phase("shape"):
                    parts.append(self._shape(next(stretches), live, sync))
                length += len(parts[-1])
            surplus = length - piece.numel
            cut = len(parts[-1]) - surplus
            rest = parts[-1][cut:]
            yield torch.cat([*parts[:-1], parts[-1][:cut]])

    def _stretches(self) -> Iterator[list[Field]]:
        """Yield the neighboring tensors that are shaped together, so that a device can stack the equal ones."""
        at_once = stacks.at_once(self.fragment.device, offloaded=self.values.is_cpu)
        stretch: list[Field] = []
        for field in self.fragment.fields:
            if stretch and field.offset + field.numel - stretch[0].offset > at_once:
                yield stretch
                stretch = []
            stretch.append(field)
        yield stretch

    def _shape(self, fields: list[Field], live: Tensor, sync: Sync) -> Tensor:
        """Return the change of neighboring tensors, shaped on the training device, or on the CPU if the device has no room."""
        outer = self._optimizer  # its options stay in memory when its state is offloaded
        fragment = self.fragment
        span = slice(fields[0].offset, fields[-1].offset + fields[-1].numel)
        change = self.values[span] - live[span]

        def by_name(vector: Tensor) -> dict[str, Tensor]:
            parts = torch.split(vector, [field.numel for field in fields])
            return {field.name: part.view(field.shape) for field, part in zip(fields, parts, strict=True)}

        is_only_scaled = all(self._is_only_scaled(name, part, sync) for name, part in by_name(change).items())
        if change.is_cpu and has_streams(fragment.device) and not is_only_scaled:
            with suppress(torch.cuda.OutOfMemoryError):
                on_device = staging.to(change, fragment.device)
                sync.shape(by_name(on_device), fragment.sender, outer)
                return staging.copy(change, on_device)
        sync.shape(by_name(change), fragment.sender, outer)
        return change

    def _is_only_scaled(self, name: str, change: Tensor, sync: Sync) -> bool:
        """Return whether shaping multiplies no matrices, so that it is not worth two copies and the device's memory."""
        sender = self.fragment.sender
        if not sync.isotropic or change.dim() < 2 or name in sender.masked:
            return True
        if isinstance(sync.outer, BoundedNesterov) and (sender.role(name) == "table" or sender.inner == "muon"):
            return True
        return own_steps.is_due(sync, sender, 1, leaves=True)

    def clear_feedback(self) -> None:
        """Clear error feedback, after the change that it belongs to was left out."""
        for residual in self.residuals.values():
            residual.zero_()

    def step_alone(self, live: Tensor, due: Round, is_tail: bool, written: bool) -> None:
        """Take the outer step of a round that has only this site's change, which is not compressed."""
        direction = torch.empty_like(self.values)
        for piece, values in self._changes(live, self.fragment.sync_in(due.period, signs=False), is_tail, written):
            direction[piece.start : piece.stop] = values
        self.step(direction, is_tail, written, without_momentum=self.fragment.without_momentum)

    def step(
        self,
        direction: Tensor,
        is_tail: bool,
        written: bool,
        replicas: int = 1,
        without_momentum: Collection[str] = (),
        has_variates: bool = False,
    ) -> None:
        """Take the outer step with the combined messages of a round; see :class:`~.log.Record` for the rest."""
        direction = direction.to(self.values.device)
        with phase("outer_step"):
            if self.fragment.buffers:
                self._replace_buffers(direction)
            elif written:
                self.values.copy_(direction)
                self.clear_feedback()
                self.reset_optimizer()
            else:
                self._descend(direction, is_tail, replicas, without_momentum, has_variates)

    def _replace_buffers(self, mean: Tensor) -> None:
        # Constants must stay exact, although a mean with weights such as thirds is rounded.
        is_constant = mean.isclose(self.values, rtol=4 * torch.finfo(mean.dtype).eps, atol=0.0)
        is_finite = (self.values + mean).isfinite()
        self.values.copy_(self.values.where(is_constant | ~is_finite, mean))

    def _descend(
        self, direction: Tensor, is_tail: bool, replicas: int, without_momentum: Collection[str], has_variates: bool
    ) -> None:
        outer = self.outer
        if outer is None or self.optimizer is None or (is_tail and not self.fragment.pools):
            self.values.sub_(direction)
            return
        for view, field in zip(self._views, self.fragment.fields, strict=True):
            view.grad = field.of(direction)
            if field.name in without_momentum:
                clear_momentum(self.optimizer, view)
        outer.begin_step(self.optimizer, replicas)
        if has_variates:
            outer.follow_variates(self.optimizer)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def fingerprint(self) -> list[float]:
        """Return some values, the same ones at all sites."""
        # JSON has no NaN, and eight digits keep offers short.
        return [float(f"{value:.8g}") for value in self.values[self._places].nan_to_num().tolist()]

    def shared(self, lookup: Lookup = pretrained.nothing) -> dict[str, Any]:
        """Return anchor and outer optimizer for a snapshot, without copies. Tensors that ``lookup`` has are only referred to."""
        optimizer = self.optimizer.state_dict() if self.optimizer is not None else None
        views = dict(zip(self.fragment.names, self._views, strict=True))
        references = {}
        if not self.fragment.buffers:
            for name, view in views.items():
                reference = pretrained.reference(view, name, lookup)
                if reference is not None:
                    references[name] = reference
        if not references:
            return {"anchor": self.values, "optimizer": optimizer}
        others = {name: view for name, view in views.items() if name not in references}
        return {"pretrained": references, "others": others, "optimizer": optimizer}

    def round(self, exact: Collection[str]) -> None:
        """Round weights and outer momentum to the values that a compact snapshot holds, except for the ``exact`` weights."""
        if self.fragment.buffers:
            return
        for name, view in zip(self.fragment.names, self._views, strict=True):
            if name not in exact:
                compact.round_(view, compact.WEIGHT_BITS)
        if self.optimizer is not None:
            for state in self.optimizer.state.values():
                if state.get(_MOMENTUM) is not None:
                    compact.round_(state[_MOMENTUM], compact.MOMENTUM_BITS)

    def packed(self, lookup: Lookup = pretrained.nothing) -> dict[str, Any]:
        """Return :meth:`shared` in fewer bytes, as far as :meth:`round` has made that possible."""
        shared = self.shared(lookup)
        if shared.pop("anchor", None) is not None:
            shared["others"] = dict(zip(self.fragment.names, self._views, strict=True))
        shared["others"] = {name: compact.exactly(view, compact.WEIGHT_BITS) for name, view in shared["others"].items()}
        if shared["optimizer"] is not None:
            states = shared["optimizer"]["state"]
            for index, state in states.items():
                if state.get(_MOMENTUM) is not None:
                    states[index] = state | {_MOMENTUM: compact.exactly(state[_MOMENTUM], compact.MOMENTUM_BITS)}
        return shared

    def load_shared(self, file: IO[bytes], lookup: Lookup) -> None:
        """Continue from a file with the result of :meth:`shared`.

        Raises:
            ValueError: it refers to weights that neither the anchor nor ``lookup`` has.
        """
        self.reset_optimizer()  # frees the state before another is read
        state = trees.read(file)
        views = dict(zip(self.fragment.names, self._views, strict=True))
        if "anchor" in state:
            self.values.copy_(state.pop("anchor"))
        for name, values in state.get("others", {}).items():
            views[name].copy_(compact.unpacked(values))
        for name, stored in state.get("pretrained", {}).items():
            views[name].copy_(pretrained.resolve(name, stored, (views.get, lookup)))
        if self.optimizer is not None:
            self.optimizer.load_state_dict(compact.unpacked(state["optimizer"]))

    def average_with(self, file: IO[bytes], share: float) -> None:
        """Move anchor and outer state by ``share`` towards those in a file with the result of :meth:`shared`."""
        state = trees.read(file)
        _lerp(self.values, state.pop("anchor"), share)
        if self.optimizer is None:
            return
        # Counts of steps, and state that only one side has, are those of the side that weighs more.
        larger = self.optimizer.state_dict()
        smaller = state["optimizer"]
        weight = share
        if share > 0.5:
            larger, smaller = smaller, larger
            weight = 1.0 - share
        for index, entries in larger["state"].items():
            others = smaller["state"].get(index, {})
            for name, value in entries.items():
                if name != "step" and isinstance(value, Tensor) and isinstance(others.get(name), Tensor):
                    _lerp(value, others[name], weight)
        self.optimizer.load_state_dict(larger)


def _fingerprint_length(fragment: FlatFragment) -> int:
    if fragment.buffers:
        return 0
    if fragment.slot is None:
        return min(FINGERPRINT, fragment.numel)
    return min(QUARTER_FINGERPRINT, fragment.numel)


def _lerp(values: Tensor, other: Tensor, weight: float) -> None:
    """Move floats towards others in place. Infinities that both have, as in masks, stay."""
    if values.is_floating_point():
        other = other.cpu()
        with on_host(values) as own:
            own.copy_(own.where(own == other, own.lerp(other, weight)))


@contextmanager
def on_host(values: Tensor) -> Iterator[Tensor]:
    """Change a part of the shared model on the host. Only the arithmetic of ordinary rounds was tried on the device."""
    own = values.cpu()
    yield own
    if own is not values:
        values.copy_(own)


def _square(piece: StoredPiece, values: Tensor) -> float:
    """Return the squared norm of parameters; buffers have other units, and count only if they are not finite."""
    square = sum([norm**2 for norm in _norms_of_parts(values)], 0.0)
    if piece.fragment.buffers and math.isfinite(square):
        return 0.0
    return square


def norm_of(values: Tensor) -> float:
    """Return the norm of a vector, without overflow and without a copy of it."""
    return math.hypot(*_norms_of_parts(values))


def _norms_of_parts(values: Tensor) -> list[float]:
    """Return the norms of parts, in float64 on the host. A device, which may lack that type, is waited for once."""
    if values.is_cpu:
        return [float(torch.linalg.vector_norm(part, dtype=torch.float64)) for part in torch.split(values, 1 << 18)]
    return torch.stack([torch.linalg.vector_norm(part) for part in torch.split(values, 1 << 22)]).tolist()


def with_sizes(offer: Offer, anchors: Mapping[FlatFragment, Anchor], live: Mapping[FlatFragment, Tensor]) -> Offer:
    """Add the norm of the anchors and the growth of the buffers to an offer with finite ``live`` values."""
    scale = 0.0
    growth = 0.0
    for fragment, values in live.items():
        anchor = anchors[fragment].values
        if fragment.buffers:
            finite = anchor.isfinite()
            growth = norm_of(values[finite]) / max(norm_of(anchor[finite]), math.sqrt(fragment.numel), 1.0)
        else:
            scale = math.hypot(scale, norm_of(anchor))
    scale, growth = (float(f"{min(NUMBER_LIMIT / 2, size):.3g}") for size in (scale, growth))
    return replace(offer, scale=scale, buffers=growth)


def fingerprint(anchors: Iterable[Anchor]) -> tuple[float, ...]:
    """Return the fingerprint of the anchors of a round."""
    return tuple(value for anchor in anchors for value in anchor.fingerprint())


def agrees(own: Sequence[float], common: Sequence[float]) -> bool:
    """Return whether a site's fingerprint is that of a record, up to rounding."""
    return len(own) != len(common) or math.dist(own, common) <= TOLERANCE * math.hypot(*common)


def message_of(content: bytes, nbytes: int) -> Tensor:
    """Return the message in the object of a piece.

    Raises:
        DamagedError: the object holds no message of this length.
    """
    message = trees.unpack(content)
    if not isinstance(message, Tensor) or message.dtype != torch.uint8 or message.shape != (nbytes,):
        raise DamagedError(f"not a message of {nbytes} bytes")
    return message


def measured(piece: StoredPiece, message: Tensor, step: int) -> float:
    """Return the squared norm of the values in another site's message; it is not finite if they are not.

    Raises:
        DamagedError: the message cannot be decoded.
    """
    values = piece.zeros()
    try:
        with phase("decode"):
            piece.decode_add(message, step, values, 1.0)
    except (RuntimeError, IndexError, ValueError) as error:
        raise DamagedError(str(error)) from error
    return _square(piece, values)


def combine(piece: StoredPiece, messages: Sequence[tuple[Offer, Tensor]], out: Tensor, scale: float = 1.0) -> None:
    """Combine messages into ``out``, which is zero, by the rule of the sync and with the weights of their offers."""
    decoders = []
    for offer, message in messages:
        weight = offer.weight
        # Buffers are sent as values, and only changes can be stretched.
        if not piece.fragment.buffers:
            weight *= offer.stretch
        decode_add = partial(unmoved.decode_add, piece, offer, message)
        decoders.append((weight * scale, decode_add))
    with phase("decode"):
        piece.fragment.sync.combine(decoders, out)
