"""The module of ``llm/classify``: a pretrained model with a new head for the classes of the data, whole or with LoRA."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from lightning_dopt import export
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lowrank.saved import refuse_adapters
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.strategies import PipelineStrategy
from lightning_dopt.tools import check_float, check_int

from ..._common.class_scores import MeanF1
from ..._common.classifier import Classifier
from ..._common.data_sharing import on_every_rank
from ..._common.errors import InputError
from ..._common.loss_log import log_loss
from ..._common.resuming import another_run
from ..finetune import runs
from ..finetune.pretrained import Tokenization
from . import network
from .data import LabeledTexts
from .records import label_name

Batch = tuple[dict[str, Tensor], Tensor]
_RUN = "lightning_dopt.llm_classify"
"""Entry of a checkpoint with what a resumed run must have in common with it."""


class TextClassifier(Classifier):
    """Fine-tunes a model of ``transformers`` on the batches of :class:`LabeledTexts`.

    Logs ``train/loss`` and, over all ranks, ``val/loss``, ``val/acc`` and ``val/f1``, the mean F1 of the classes. The network is
    built once the classes are known: in the data module's ``setup``, or from a checkpoint.

    Args:
        name: An encoder or a causal language model on the hub, or a folder that ``save_pretrained`` has written.
        lora: The rank of LoRA adapters in all linear layers below the head; 0 trains all weights. The head is always trained.
        lr: The highest learning rate of AdamW; ``None`` means 5e-5. With LoRA it means 5e-4. It is a hundredth for SGD under a
            strategy without gradients.
        warmup: The share of the steps in which the learning rate rises; it then falls linearly to 0.
        weight_decay: Weight decay of matrices.
        attention: The ``attn_implementation`` of ``transformers``, such as ``sdpa`` or ``eager``; ``None`` lets it choose.
        ignore_weights: Patterns of weights below the head that the files may lack.
        default_epochs: The epochs of a run whose Trainer has neither ``max_epochs`` nor ``max_steps``.
        lora_alpha: Adapters are scaled by ``lora_alpha / lora``; ``None`` means twice the rank.
        lora_dropout: Dropout on the input of the adapters.
        lora_targets: The names of the linear layers that get adapters, such as ``[q_proj, v_proj]``; ``None`` means all.
        bf16: Compute in bfloat16 mixed precision; ``None`` does so on GPUs that support it.

    Raises:
        ValueError: an option out of range, or a model that cannot be loaded.
    """

    model: Any

    def __init__(
        self,
        name: str,
        *,
        lora: int = 0,
        lr: float | None = None,
        warmup: float = 0.1,
        weight_decay: float = 0.01,
        attention: str | None = None,
        ignore_weights: list[str] | None = None,
        default_epochs: int | None = None,
        lora_alpha: float | None = None,
        lora_dropout: float = 0.0,
        lora_targets: list[str] | None = None,
        bf16: bool | None = False,
    ) -> None:
        super().__init__(default_epochs, bf16)
        owner = type(self).__name__
        self.name = os.path.expanduser(name)
        self.lora = check_int(owner, "lora", lora, 0)
        if lora:
            refuse_adapters(self.name)
        self._lora_options = runs.lora_options(owner, lora, lora_alpha, lora_dropout, lora_targets)
        self.lr = None if lr is None else check_float(owner, "lr", lr, 0.0, open_low=True)
        self.warmup = check_float(owner, "warmup", warmup, 0.0, 1.0, open_high=True)
        self.weight_decay = check_float(owner, "weight_decay", weight_decay, 0.0)
        self.attention, self.ignore_weights = attention, ignore_weights or []
        self.tokenization = self.without_weights(name)
        self.tokenizer = self.tokenization.tokenizer
        self._files = causal_lm.tokenizer_files(self.name)
        self.history.start_from(self.name)
        self._about: dict[str, Any] | None = None

    @classmethod
    def without_weights(cls, name: str, **_: Any) -> Tokenization:
        """Return what :meth:`LabeledTexts.preview` needs of the module with these arguments."""
        return network.tokenization(os.path.expanduser(name))

    def shared_facts(self) -> dict[str, Any]:
        """Return what all ranks and sites must agree on, besides the weights: a digest of the tokenizer."""
        facts = {name: value for name, value in self.tokenization.facts().items() if "template" not in name}
        return facts | runs.lora_facts(self.lora, self._lora_options)

    def setup(self, stage: str) -> None:
        """Build the network for the classes of the data, unless there is one; refuse unequal ranks. Collective."""
        data = getattr(self.trainer, "datamodule", None)
        if stage != "predict" and not isinstance(data, LabeledTexts):
            raise InputError(f"{type(self).__name__} takes its classes from the data module LabeledTexts")
        if isinstance(self.trainer.strategy, PipelineStrategy):
            raise InputError("a pipeline cannot split a text classifier; use --trainer.strategy sharded or slow_link")
        self.build_for(data, stage)
        if stage == "fit":
            runs.refuse_unequal_ranks(self.trainer, self._run(), self.shared_facts())

    def build_for(self, data: Any, stage: str) -> None:
        """See :class:`Classifier`. In a test, a trained classifier keeps its classes, of which the data may have only some."""
        if self.label_names:
            return
        classes = getattr(data, "classes", [])
        if stage in ("test", "predict"):
            classes = network.trained_classes(self.name) or classes
        elif stage == "validate" and data.found == set(network.trained_classes(self.name)):
            classes = [name for name in classes if name in data.found]  # other classes would replace its head
        if len(classes) > 1:  # otherwise a checkpoint has them
            on_every_rank(self.trainer, lambda: self._build(classes))

    def classes_in(self, checkpoint: Mapping[str, Any]) -> list[str]:
        """See :class:`Classifier`."""
        return list(map(label_name, checkpoint.get(_RUN, {}).get("classes", ())))

    def reorder_classes(self, classes: list[str]) -> None:
        """See :class:`Classifier`."""
        super().reorder_classes(classes)
        self.model.config.id2label = dict(enumerate(classes))
        self.model.config.label2id = {label: k for k, label in enumerate(classes)}
        self._about = None

    def _build(self, classes: list[str]) -> None:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            pad = self.tokenizer.pad_token_id
            self.model, new = network.load(self.name, classes, pad, self.attention, self.ignore_weights)
            self._pretrained = causal_lm.checksum(self.model, without=new)
            if self.lora:
                network.add_adapters(self.model, self.lora, new, **self._lora_options)
        self._about = None
        self._name_outputs(classes)
        self.f1 = MeanF1(len(classes))
        self.train(self.training)

    def forward(self, inputs: dict[str, Tensor]) -> Tensor:
        """Return the logits, shape (B, classes), for a padded batch of the tokenizer."""
        taken = inspect.signature(self.model.forward).parameters
        if "token_type_ids" not in taken and not any(each.kind is each.VAR_KEYWORD for each in taken.values()):
            inputs = {
                name: value for name, value in inputs.items() if name != "token_type_ids"
            }  # a tokenizer's default
        with self.bf16.autocast():
            logits: Tensor = self.model(**inputs).logits
        return logits.to(torch.promote_types(logits.dtype, torch.float32))

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        """Return the mean cross-entropy of one batch."""
        loss = functional.cross_entropy(self(batch[0]), batch[1])
        log_loss(self, loss, len(batch[1]))
        return loss

    def _metrics(self) -> dict[str, Any]:
        return super()._metrics() | {"val/f1": self.f1}

    def configure_optimizers(self) -> Any:
        """AdamW, or SGD for a strategy without gradients; with a warm-up and a linear decay."""
        usual = 5e-4 if self.lora else 5e-5
        return runs.optimizer(self, self.lr, usual, self.weight_decay, self.warmup)

    def _run(self) -> runs.RunIdentity:
        options = {"lora": self.lora, "lr": self.lr, "warmup": self.warmup, "weight_decay": self.weight_decay}
        options |= self._lora_options
        return {"name": self.name, "pretrained": self._pretrained, "options": options, "classes": self.label_names}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add what ``dopt export`` and a resumed run need. A pipeline of ``transformers`` needs adapters merged."""
        super().on_save_checkpoint(checkpoint)
        if self._about is None:
            self._about = export.describe(self.model, self.tokenizer, files=self._files, merge=True)
        checkpoint[_RUN] = run = self._run()
        card = self._card("text-classification", causal_lm.absolute(self.name), run["options"])
        checkpoint[export.KEY] = {**self._about, "card": card}

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Take the classes of the checkpoint; refuse to resume a run of another model, other options or other classes."""
        trainer, saved = self._trainer, checkpoint.get(_RUN)
        self.follow_order(checkpoint)
        if saved is not None and self.classes_in(checkpoint) != self.label_names:
            if trainer is not None and (trainer.state.fn == "fit" or trainer.strategy.restore_checkpoint_after_setup):
                raise another_run(trainer, f"the classes {saved['classes']}, not {self.label_names}")
            self._build(self.classes_in(checkpoint))
        runs.refuse_other_checkpoint(trainer, saved, self._run() if saved else {})
        super().on_load_checkpoint(checkpoint)
        LowRank.restore(self, checkpoint)
