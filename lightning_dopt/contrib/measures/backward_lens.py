"""BackwardLens: print the words that the gradients of a language model write into its layers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from lightning_dopt._utils.checks import check_int
from lightning_dopt.checkpoints._private_loops import accumulates
from lightning_dopt.contrib.measures import Lens
from lightning_dopt.contrib.measures.landscape import check_whole_model
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn


class BackwardLens(Callback):
    """Reads the gradients of rank 0 through the unembedding, and prints the top tokens of each layer.

    .. code-block:: python

        Trainer(callbacks=[BackwardLens(every_n_steps=100, layers="*.mlp")])

    It watches the backward pass of the training itself, with accumulation that of the last batch, and sends nothing. The tokens
    are those of :meth:`lightning_dopt.contrib.measures.Lens.written`. They show training data.

    Args:
        every_n_steps: Optimizer steps between readings.
        layers: See :class:`~lightning_dopt.contrib.measures.Lens`.
        head: See :class:`~lightning_dopt.contrib.measures.Lens`.
        top: Tokens per layer.
        decode: Returns the text of a token, such as ``tokenizer.decode``; by default its number is printed.

    Raises:
        ValueError: an option out of range; when ``fit`` starts, names that the module lacks, or a strategy that divides the model.
    """

    def __init__(
        self,
        every_n_steps: int = 50,
        layers: str | Sequence[str] = "*.mlp",
        head: str | None = None,
        top: int = 5,
        decode: Callable[[int], str] | None = None,
    ) -> None:
        self.every_n_steps = check_int("BackwardLens", "every_n_steps", every_n_steps, 1)
        self.top = check_int("BackwardLens", "top", top, 1)
        self.layers, self.head, self.decode = layers, head, decode
        self.tokens: dict[str, list[int]] = {}
        """The last reading, by layer; on rank 0."""
        self._lens: Lens | None = None
        self._open = ExitStack()
        self._step = 0
        """The step after the last batch."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuse on all ranks what a reading would fail on."""
        check_whole_model("BackwardLens", trainer)
        Lens(pl_module, self.layers, self.head)
        self._step = trainer.global_step

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Watch this batch, if a reading is due."""
        self._open.close()  # a skipped batch has no end
        self._lens = None
        # A slow machine of a hosted run may have skipped the multiple itself.
        is_due = (trainer.global_step + 1) // self.every_n_steps > self._step // self.every_n_steps
        if trainer.is_global_zero and is_due and not accumulates(trainer):
            self._lens = self._open.enter_context(Lens(pl_module, self.layers, self.head))

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Read and print."""
        self._open.close()
        if not accumulates(trainer):
            self._step = trainer.global_step
        lens, self._lens = self._lens, None
        if lens is None:
            return
        self.tokens = lens.written(self.top)
        if not self.tokens:
            rank_zero_warn(f"BackwardLens(layers={self.layers!r}): saw no gradient; the layers are frozen or compiled")
        for name, tokens in self.tokens.items():
            words = tokens if self.decode is None else [self.decode(token) for token in tokens]
            rank_zero_info(f"step {trainer.global_step}, {name}: {words}")

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Take the hooks off the layers."""
        self._open.close()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Take the hooks off the layers."""
        self._open.close()
