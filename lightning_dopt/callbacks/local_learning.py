"""LocalLearning: train the network of a module in blocks that learn on their own."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.identity import difference
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.checkpoints.format import migrated, stamp
from lightning_dopt.checkpoints.rng import rng_state, set_rng_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.local_learning import LocalBlocks, LocalRule
from lightning_dopt.strategies.local_learning.attachment import (
    attached,
    check_step,
    example_of,
    give_optimizer_state,
    take_optimizer_state,
    unchanged_metrics,
)
from lightning_dopt.strategies.local_learning.heads import Heads
from lightning_dopt.strategies.local_learning.rules import Step
from lightning_dopt.strategies.lockstep import check_one_loss
from lightning_dopt.strategies.pipeline import PipelineStrategy
from lightning_dopt.strategies.pipeline.runtime import Replay
from lightning_dopt.strategies.pipeline.runtime.replay import replaced_forward
from lightning_dopt.strategies.replica import ReplicaStrategy

NAME = "LocalLearning"
KEY = "lightning_dopt_local_learning"
"""Entry of a checkpoint with the state of the auxiliary heads."""


class LocalLearning(Callback):
    """Cuts the network of a module into blocks that each learn from a loss of their own.

    .. code-block:: python

        Trainer(callbacks=[LocalLearning("auglocal", cuts=4)])

    Nothing travels back through a cut, so only the activations of one block are in memory. The module needs no changes: its
    ``training_step`` is also run with the output of each auxiliary head in place of the network's, without logging. The heads
    are trained by the module's optimizer, and synchronized like its other parameters. After ``fit`` they are gone. A checkpoint is
    that of the plain module, with the heads' state in an entry of its own, from which ``fit`` resumes exactly.

    Logs ``local/loss_0``, ``local/loss_1``, ...: the losses behind the heads.

    Args:
        rule: How blocks learn, such as ``AugLocal(depth=2)``.
        cuts: The number of blocks, which then keep about equal activations; or the modules of the network that start a new block:
            their indices or names, in order. See :func:`~lightning_dopt.strategies.pipeline.runtime.cut`.
        network: The name of the network in the module; ``""`` for the module itself, if its step calls that.

    Raises:
        ValueError: an argument that cannot work; when ``fit`` starts, a module, strategy or optimizer that does not suit it, or a
            network that cannot be cut.
    """

    def __init__(
        self, rule: LocalRule | str = "auglocal", cuts: int | Sequence[int | str] = 4, network: str = "model"
    ) -> None:
        self.rule = as_part(NAME, "rule", rule, LocalRule)
        if isinstance(cuts, str) or not isinstance(cuts, int | Sequence):
            raise RefusalError(f"{NAME}(cuts={cuts!r}): must be a number of blocks, or a list of indices or names")
        self.cuts = check_int(NAME, "cuts", cuts, 1) if isinstance(cuts, int) else list(cuts)
        self.network = network
        self.blocks: LocalBlocks | None = None
        """The blocks of the current or last fit."""
        self._final: dict[str, Tensor] | None = None
        self._undo = ExitStack()
        self._replay: Replay | None = None
        self._replaying = False

    # ------------------------------------------------------------------ start and end

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Cut the network right after the module's ``configure_model``, before weights are restored."""
        if stage != "fit":
            return
        self._check(trainer, pl_module)
        self._undo.close()
        configure = pl_module.configure_model

        def configure_model() -> None:  # no functools.wraps: Lightning would unwrap it and call nothing
            self._undo.close()
            configure()
            self._begin(trainer, pl_module)

        self._undo.callback(patch(pl_module, configure_model=configure_model))

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Remove the heads from the module."""
        self._undo.close()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Remove the heads from the module."""
        self._keep(trainer)
        self._undo.close()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Keep the heads' state for checkpoints that are saved later."""
        self._keep(trainer)

    def _check(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, PipelineStrategy):
            raise RefusalError(f"{NAME}: use PipelineStrategy(schedule='local') without this callback")
        check_one_loss(NAME, trainer)
        check_step(NAME, module)

    def _begin(self, trainer: Trainer, module: LightningModule) -> None:
        """Cut the network, and add the heads to the module and its optimizer."""
        try:
            self._replay = Replay(module, self.network, others=True)
            example = example_of(trainer, module, self._replay)
            self.blocks = LocalBlocks(self._replay.network, self.cuts, example, self.rule)
        except ValueError as error:
            text = str(error).replace("cut(at=", f"{NAME}(cuts=").replace("LocalBlocks(", f"{NAME}(")
            raise RefusalError(text.replace("Replay(", f"{NAME}(")) from None
        self._final = None
        self._undo.callback(attached(module, self.blocks.heads))
        self._undo.callback(patch(module, training_step=self._in_blocks(module, module.training_step)))

    # ------------------------------------------------------------------ training

    def _in_blocks(self, module: LightningModule, step: Callable[..., Any]) -> Callable[..., Any]:
        """Let the step of a module train each block."""

        @functools.wraps(step)
        def training_step(*args: Any, **kwargs: Any) -> Any:
            if self._replaying:
                return step(*args, **kwargs)
            return self._train(module, step, *args, **kwargs)

        return training_step

    def _train(
        self,
        module: LightningModule,
        step: Callable[..., Any],
        batch: Any,
        batch_idx: int = 0,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        blocks, replay = self.blocks, self._replay
        assert blocks is not None
        assert replay is not None
        replay.batch_idx = batch_idx
        random: Any = rng_state() if len(blocks.blocks) > 1 else None
        steps: list[Step] = []

        def loss(output: Any) -> Tensor:
            """The loss of the module for an output of its network, with the random numbers of this step."""
            with ExitStack() as afterwards, patched(self, _replaying=True), unchanged_metrics(module):
                afterwards.callback(set_rng_state, rng_state())
                set_rng_state(random)  # each replay draws the numbers of the step itself
                return replay.loss(output, batch)

        def forward(*given: Any, **named: Any) -> Any:
            inputs = [*given, *named.values()]
            if steps or len(inputs) != 1 or not isinstance(inputs[0], Tensor):
                raise RefusalError(
                    f"{NAME}(network={self.network!r}): must be called once, with one tensor and nothing else"
                )
            steps.append(blocks.rule.step(blocks, inputs[0], loss))
            return next(steps[0])

        with replaced_forward(module, replay.network, forward, None):
            result = step(batch, batch_idx, *args, **kwargs)
        if not steps:
            raise RefusalError(
                f"{NAME}(network={self.network!r}): {type(module).__name__}.training_step does not call it"
            )
        if blocks.losses:
            module.log_dict({f"local/loss_{k}": value for k, value in enumerate(blocks.losses)})
        if isinstance(result, Mapping):
            return {**result, "loss": blocks.close(steps[0], result["loss"])}
        return None if result is None else blocks.close(steps[0], result)

    # ------------------------------------------------------------------ checkpoints

    def _keep(self, trainer: Trainer) -> None:
        if self.blocks is not None:
            self._final = self._heads_state(trainer)

    def _heads_state(self, trainer: Trainer) -> dict[str, Tensor]:
        """The state of the heads of this replica; a checkpoint's ``state_dict`` is that of the mean model."""
        assert self.blocks is not None
        strategy = trainer.strategy
        if not isinstance(strategy, ReplicaStrategy) or strategy.engine is None:
            return self.blocks.heads.saved()
        with strategy.replica.mean.own():
            return self.blocks.heads.saved()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Move the state of the heads and of their optimizer to an entry of its own."""
        if self.blocks is None:
            return
        checkpoint[KEY] = {
            "cuts": [block.names[0] for block in self.blocks.blocks[1:]],
            **stamp(rule=self.rule),
            "heads": self._final if self._final is not None else self._heads_state(trainer),
            "optimizer": take_optimizer_state(checkpoint, self.blocks.heads),
        }

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Restore the heads, and give their state back to the optimizer's. Without such an entry, heads start as they are."""
        if self.blocks is None or Heads.NAME not in pl_module._modules:
            return
        entry = migrated("local learning", checkpoint[KEY]) if checkpoint.get(KEY) else {}
        cuts = [block.names[0] for block in self.blocks.blocks[1:]]
        if entry and (entry["cuts"] != cuts or difference(entry["identity"]["rule"], self.rule, "rule")):
            raise RefusalError(
                f"{NAME}(rule={self.rule!r}, cuts={cuts}): the checkpoint was saved with rule={entry['rule']}, cuts={entry['cuts']}"
            )
        if entry:
            self.blocks.heads.load_state_dict(entry["heads"])
        give_optimizer_state(checkpoint, self.blocks.heads, entry.get("optimizer", {}))
