"""The module of ``llm/pretrain``: the architecture of a causal language model, trained from random weights."""

from __future__ import annotations

import math
import os
import zlib
from argparse import ArgumentTypeError
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt import export
from lightning_dopt.callbacks import LowRank
from lightning_dopt.checkpoints.rank_files import RankFiles
from lightning_dopt.cli.parsers import count
from lightning_dopt.data import replica_of
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.strategies import PipelineStrategy, ZerothOrderStrategy
from lightning_dopt.tools import check_float, check_int

from .._common.errors import InputError
from . import architecture
from .finetune import CausalLM, runs
from .finetune.dataset import Batch
from .finetune.pretrained import Tokenization, is_quantized, max_context

_TOKENS_PER_PARAMETER = 20
"""The best use of a given amount of computation: Hoffmann et al., arXiv 2203.15556."""
_REPEATS = 4
"""Passes after which repeated data is worth much less than new data: Muennighoff et al., arXiv 2305.16264."""


class Pretraining(CausalLM):
    """Trains the architecture of a model of ``transformers`` from random weights, on the batches of ``TextData``.

    The learning rate rises, stays, and falls linearly to 0 at the end. Until it falls it does not depend on the length, so a
    run that is extended before then equals one that was longer from the start. A mixture of experts also gets its router's loss.

    Args:
        name: A model on the hub, or a folder; without ``pretrained``, only its configuration and its tokenizer are read.
        layers: The number of blocks; ``None`` keeps the model's.
        width: The hidden size; the number of heads and the inner sizes follow. ``None`` keeps the model's.
        config: Further entries of its configuration, such as ``{num_attention_heads: 4}``.
        tokens: The length of the run, over all ranks, such as ``2B``. ``None`` means the Trainer's length, or else 20 for each
            parameter.
        lr: The highest learning rate of AdamW; ``None`` means 0.6 divided by the width, and at most 3e-3.
            With ``pretrained`` it means a tenth of that.
        warmup_steps: The steps in which it rises.
        decay: The share of the steps in which it falls.
        weight_decay: Weight decay of matrices.
        seed: Seed of the weights.
        activation_checkpointing: Compute activations again in the backward pass instead of keeping them.
        chat_template: A file with a Jinja template, in place of the model's.
        samples: The number of samples that are generated after training.
        sample_tokens: The largest number of tokens in each.
        attention: The ``attn_implementation`` of ``transformers``, such as ``sdpa`` or ``eager``; ``None`` lets it choose.
        pretrained: ``True`` continues from the weights of ``name``. ``False`` starts from random ones; so does ``None``,
            with a warning if the folder has weights.
        bf16: Compute in bfloat16 mixed precision; ``None`` does so on GPUs that support it.

    Raises:
        ValueError: an option out of range, or sizes that the architecture cannot have.
    """

    _key = "lightning_dopt.llm_pretrain"
    start_options = "--model.name with --model.pretrained true"

    def __init__(
        self,
        name: str,
        *,
        layers: int | None = None,
        width: int | None = None,
        config: dict[str, Any] | None = None,
        tokens: int | float | str | None = None,
        lr: float | None = None,
        warmup_steps: int = 100,
        decay: float = 0.2,
        weight_decay: float = 0.1,
        seed: int = 0,
        activation_checkpointing: bool = False,
        chat_template: str | None = None,
        samples: int = 3,
        sample_tokens: int = 48,
        attention: str | None = None,
        pretrained: bool | None = None,
        bf16: bool | None = False,
    ) -> None:
        owner = type(self).__name__
        self.layers = None if layers is None else check_int(owner, "layers", layers, 1)
        self.width = None if width is None else check_int(owner, "width", width, 2)
        self.changes = dict(config or {})
        self.pretrained = pretrained
        if pretrained and (layers or width or config):
            raise InputError(
                "--model.pretrained=true: keeps the model's sizes; remove --model.layers, --model.width and --model.config"
            )
        self.warmup_steps = check_int(owner, "warmup_steps", warmup_steps, 0)
        self.decay = check_float(owner, "decay", decay, 0.0, 1.0)
        self.seed = check_int(owner, "seed", seed, 0)
        try:
            self.tokens = None if tokens is None else count(str(tokens))
        except ArgumentTypeError as error:
            raise InputError(f"--model.tokens={error}") from None
        super().__init__(
            name,
            lr=lr,
            weight_decay=weight_decay,
            activation_checkpointing=activation_checkpointing,
            chat_template=chat_template,
            samples=samples,
            sample_tokens=sample_tokens,
            attention=attention,
            default_epochs=1,
            bf16=bf16,
        )
        if not pretrained:  # `name` gives only the architecture
            self.history.mark = None
        self.default_epochs = -1  # setup gives a Trainer without a length its steps
        self._dense_size = sum(p.numel() for p in self.parameters())
        self._epoch: int | None = None

    @classmethod
    def without_weights(cls, name: str, *, chat_template: str | None = None, **options: Any) -> Tokenization:
        """See :class:`CausalLM`. A model from random weights follows its tokenizer and ``config``."""
        model = super().without_weights(name, chat_template=chat_template)
        if options.get("pretrained"):
            return model
        entries = architecture.entries_for(model.name, model.tokenizer) | dict(options.get("config") or {})
        model.vocab_size = entries.get("vocab_size", model.vocab_size)
        model.max_context = entries.get("max_position_embeddings", entries.get("n_positions", model.max_context))
        if "eos_token_id" in entries:
            stops = entries["eos_token_id"]
            model.stops = [stops] if isinstance(stops, int) else list(stops or ())
        return model

    def _tokenization(self, chat_template: str | None) -> Tokenization:
        return self.without_weights(
            self.name, chat_template=chat_template, config=self.changes, pretrained=self.pretrained
        )

    def _load(self, attention: str | None, ignored: Any) -> Any:
        if self.pretrained:
            if is_quantized(self.name):
                raise InputError(
                    f"--model.name={self.name}: is saved quantized; use -c llm/finetune with --model.lora 8"
                )
            return super()._load(attention, ignored)
        entries = architecture.entries_for(self.name, self.tokenizer)
        if followed := [f"{key} {value}" for key, value in entries.items() if key not in self.changes]:
            rank_zero_info(f"the configuration follows the tokenizer: {', '.join(followed)}")
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self.seed)
            model = architecture.create(self.name, self.layers, self.width, entries | self.changes, attention)
        self.tokenization.max_context = max_context(model.config)
        return model

    def on_train_start(self) -> None:
        """Say that the weights of ``name`` are not used, unless the user has chosen that."""
        super().on_train_start()
        if self.pretrained is not None or self.trainer.global_step:
            return
        line = f"starting from random weights; --model.pretrained true continues from those of {self.name}"
        if not os.path.isdir(self.name):
            rank_zero_info(line)
        elif any(file.suffix in (".safetensors", ".bin") for file in Path(self.name).iterdir()):
            rank_zero_warn(line)

    def _checksum(self) -> int:
        """Of random weights, count the shapes only: equal seeds give slightly different weights on different processors."""
        if self.pretrained:
            return super()._checksum()
        return zlib.crc32(str([(name, tuple(p.shape)) for name, p in self.model.named_parameters()]).encode())

    def pretrained_weights(self) -> dict[str, Tensor]:
        """Tell sites to look up no weight in the files of ``name``. The first site stores them all."""
        return {}

    def setup(self, stage: str) -> None:
        """Turn the length in tokens into steps. Collective."""
        super().setup(stage)
        self._describe()  # before LowRank converts the model
        if stage != "fit":
            return
        trainer, data = self.trainer, self._data
        if isinstance(trainer.strategy, ZerothOrderStrategy):
            raise InputError(
                "--trainer.strategy zeroth_order: only works for fine-tuning; use a different strategy, such as slow_link"
            )
        batches = trainer.accumulate_grad_batches * replica_of(trainer)[1]
        per_step = batches * data.batch_size * data.tokens_per_example
        limited = trainer.max_steps != -1 or trainer.max_epochs not in (None, -1)
        if self.tokens is not None or not limited:
            steps = math.ceil((self.tokens or _TOKENS_PER_PARAMETER * self._dense_size) / per_step)
            trainer.fit_loop.epoch_loop.max_steps = steps if trainer.max_steps == -1 else min(steps, trainer.max_steps)
        if trainer.max_steps == -1:
            return
        total, distinct = trainer.max_steps * per_step, data.examples_of_all * data.tokens_per_example
        rank_zero_info(f"{self._dense_size:,} parameters; {trainer.max_steps:,} steps of {per_step:,.0f} tokens")
        if total > _REPEATS * distinct:
            rank_zero_warn(
                f"{total:,.0f} tokens are {total / distinct:,.0f} passes over the data, which the model may memorize: add "
                "data, or lower --model.tokens"
            )

    def _objective(self, batch: Batch) -> tuple[Tensor, Tensor | float]:
        """Without the router's loss, a few experts would get all tokens."""
        weight = getattr(self.model.config.get_text_config(), "router_aux_loss_coef", None)
        if not weight or isinstance(self.trainer.strategy, PipelineStrategy):
            return super()._objective(batch)
        total, output = self._forward(batch, output_router_logits=True)
        return total, 0.0 if output.aux_loss is None else weight * output.aux_loss

    def configure_optimizers(self) -> Any:
        """AdamW with a short memory of squares, and a rate that rises, stays and falls."""
        usual = min(3e-3, 0.6 / self.model.config.get_text_config().hidden_size)
        if self.pretrained:
            usual /= 10
        lr = self.lr or usual
        optimizer = torch.optim.AdamW(runs.parameter_groups(self, self.weight_decay), lr, betas=(0.9, 0.95))
        steps = self.trainer.estimated_stepping_batches

        def factor(step: int) -> float:  # a function is not saved: a run that is extended takes the new number of steps
            rising = (step + 1) / max(1, self.warmup_steps)
            return max(0.0, min(rising, 1.0, (steps - step) / max(1.0, self.decay * steps)))

        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    def _options(self) -> dict[str, Any]:
        sizes = {
            "layers": self.layers,
            "width": self.width,
            "config": self.changes,
            "seed": self.seed,
            "pretrained": self.pretrained or None,
        }
        return sizes | {"lr": self.lr, "warmup_steps": self.warmup_steps, "weight_decay": self.weight_decay}

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Note the epoch: after a resume at the end of one, Lightning's count of started epochs is too low."""
        super().on_train_batch_start(batch, batch_idx)
        self._epoch = self.current_epoch

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Tell ``dopt export`` of low-rank layers, and that no file has the weights that the run began with."""
        super().on_save_checkpoint(checkpoint)
        about = checkpoint[export.KEY]
        if not self.pretrained:
            del about["start"]
            about["card"]["options"]["--model.name"] = about["card"].pop("base")  # it has given the architecture only
        for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, LowRank):
                about["low_rank"] = callback.state_dict()["conversions"]
        if "loops" in checkpoint and self._epoch is not None and not isinstance(self.trainer.strategy, RankFiles):
            _reopen_epoch(checkpoint["loops"]["fit_loop"], self._epoch)


def _reopen_epoch(loop: dict[str, Any], epoch: int) -> None:
    """Lightning counts the epoch in which a run has ended as done. An extended run would draw from all texts again."""
    epochs, batches = loop["epoch_progress"], loop["epoch_loop.batch_progress"]
    if batches["current"]["ready"] and not batches["is_last_batch"]:
        for counts in (epochs["current"], epochs["total"]):
            counts.update(ready=epoch + 1, started=epoch + 1, processed=epoch, completed=epoch)
