"""What the other machines of a hosted run or a bucket know: the messages that one machine uploads."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.tensors import copied
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.privacy.audit.neighbor import View, is_sparse
from lightning_dopt.sites import unmoved
from lightning_dopt.sites.fragments import FlatFragment
from lightning_dopt.sites.sender import OnEncoded
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.log import Offer


class OtherMachine:
    """Follows the messages of a site's first fragment. It has the methods of :class:`~.neighbor.Neighbor`.

    Args:
        site: The site that sends.
        module: Its module.
    """

    def __init__(self, site: Site, module: nn.Module) -> None:
        self._site = site
        self._module = module
        self._open: View | None = None
        """The batches since the last send."""
        self._encoded: tuple[View, FlatFragment, Offer, dict[int, Tensor]] | None = None

    def attach(self) -> bool:
        """Begin to follow, which is always possible."""
        self._site.rounds.sender.on_send.append(self._on_send)
        return True

    def detach(self) -> None:
        """Stop following."""
        sender = self._site.rounds.sender
        sender.on_send = [hook for hook in sender.on_send if hook != self._on_send]

    def trains_on(self, batch: Any) -> None:
        """Note a batch of the machine, before its backward pass."""
        if not self._site.mode.is_online:  # it sends no changes, so its batches would pile up
            self._open = None
        view = self._open
        if view is None:
            return
        if not view.batches:
            view.start = {name: p.detach().clone() for name, p in self._module.named_parameters() if p.requires_grad}
        view.batches.append(copied(batch))

    def _on_send(self, fragments: Collection[FlatFragment]) -> OnEncoded | None:
        fragment = self._site.layout.fragments[0]
        if fragment not in fragments:
            return None
        view, self._open = self._open, View(local=True)
        if view is None or not view.batches:
            return None
        return partial(self._on_encoded, view, fragment)

    def _on_encoded(self, view: View, fragment: FlatFragment, offer: Offer, messages: Mapping[int, Tensor]) -> None:
        if messages and not offer.written:
            self._encoded = view, fragment, offer, dict(messages)

    def received(self) -> View | None:
        """Return the message that was encoded since the last call, if all batches that belong to it were followed."""
        if self._encoded is None:
            return None
        view, fragment, offer, messages = self._encoded
        self._encoded = None
        change = torch.zeros(fragment.numel, dtype=fragment.dtype, device="cpu")
        for piece in fragment.pieces:
            unmoved.decode_add(piece, offer, messages[piece.number], change[piece.start : piece.stop], 1.0)
        changes = fragment.tensors(change.to(fragment.device))
        view.update = {name: values for name, values in changes.items() if name in view.start}
        compressor, _ = as_compressor(fragment.sync.codec)
        view.sparse = is_sparse(compressor, list(view.update.values()))
        return view
