"""The module of ``llm/finetune``: a pretrained causal language model, trained whole or with LoRA."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor
from torchmetrics.text import Perplexity
from typing_extensions import override

from lightning_dopt import export
from lightning_dopt.callbacks import LowRank
from lightning_dopt.lightning import Callback, ModelParallelStrategy, pytorch  # type: ignore[attr-defined]
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.strategies import PipelineStrategy
from lightning_dopt.strategies.pipeline.own_stages import IN_RANK_FILES, refuse_without_weights
from lightning_dopt.tools import check_choice, check_float, check_int

from ..._common.data_sharing import has_unseen_replicas
from ..._common.errors import InputError
from ..._common.length import WholeRun
from ..._common.loss_log import log_loss
from ..._common.resuming import another_run
from . import experts, memory, packing, pretrained, runs, speeds
from .data import TextData
from .dataset import Batch
from .loss import LeanLoss, places_of
from .pretrained import Tokenization
from .samples import as_text, generate
from .stage_loader import StageLoader
from .stored import IGNORED
from .template import plain_template

_FSDP = pytorch.strategies.FSDPStrategy
_TEMPLATE = "lightning_dopt.chat_template"
_WEIGHTS = ("state_dict", "current_model_state")
"""The entries of a checkpoint with weights; ``WeightAveraging`` adds the second."""
_LOGGED = 2
"""Number of examples of a batch that are used to log ``train/loss`` in a private run."""


class CausalLM(WholeRun):
    """Fine-tunes a causal language model of ``transformers`` on the batches of :class:`TextData`.

    The loss of a batch is the sum over its tokens, divided by the number of tokens in an average batch. So every token has the
    same weight, whichever batch, micro-batch or rank it is in, and ranks need not exchange counts. With
    :class:`~lightning_dopt.callbacks.DifferentialPrivacy` every example has the same weight instead.

    Args:
        name: A model on the hub, or a folder that ``save_pretrained`` has written.
        lora: The rank of LoRA adapters in all linear layers of the blocks; 0 trains all weights.
        lr: The highest learning rate of AdamW; ``None`` means 1e-4. With LoRA it means 1e-3. It is a hundredth for SGD
            under a strategy without gradients.
        warmup: The share of the steps in which the learning rate rises; it then falls linearly to 0.
        weight_decay: Weight decay of matrices.
        dtype: Data type of the pretrained weights; ``"bfloat16"`` halves their memory and needs LoRA, whose weights stay float32.
        activation_checkpointing: Compute activations again in the backward pass instead of keeping them.
        chat_template: A file with a Jinja template, in place of the model's.
        samples: The number of samples that are generated after training.
        sample_tokens: The largest number of tokens in each.
        attention: The ``attn_implementation`` of ``transformers``, such as ``sdpa`` or ``eager``; ``None`` lets it choose.
        ignore_weights: Patterns of weights, such as ``v_head.*``, that the files may lack, or the model may leave out or
            leave unquantized.
        default_epochs: The epochs of a run whose Trainer has neither ``max_epochs`` nor ``max_steps``.
        default_steps: Its optimizer steps.
        quantize: 4 keeps the frozen matrices of the blocks in four bits (QLoRA), by ``bitsandbytes``; it needs LoRA.
        lora_alpha: Adapters are scaled by ``lora_alpha / lora``; ``None`` means twice the rank.
        lora_dropout: Dropout on the input of the adapters.
        lora_targets: The names of the linear layers that get adapters, such as ``[q_proj, v_proj]``; ``None`` means all.
            ``[all-linear, experts]`` adds the experts of a mixture.
        bf16: Compute in bfloat16 mixed precision; ``None`` does so on GPUs that support it.
        split: Under ``PipelineStrategy``, download and load only the layers of this rank. No samples are generated.
        memory_gb: With ``split``, the most memory of this rank's device that the cut may plan with; ``None`` means all that is
            free. It may differ between machines.

    Raises:
        ValueError: an option out of range, or a model that cannot be loaded.
    """

    _key = "lightning_dopt.llm_finetune"
    """Entry of a checkpoint with what a resumed run must have in common with it."""

    def __init__(
        self,
        name: str,
        *,
        lora: int = 0,
        lr: float | None = None,
        warmup: float = 0.05,
        weight_decay: float = 0.0,
        dtype: Literal["float32", "bfloat16"] = "float32",
        activation_checkpointing: bool = False,
        chat_template: str | None = None,
        samples: int = 3,
        sample_tokens: int = 48,
        attention: str | None = None,
        ignore_weights: list[str] | None = None,
        default_epochs: int | None = None,
        default_steps: int | None = None,
        quantize: int | None = None,
        lora_alpha: float | None = None,
        lora_dropout: float = 0.0,
        lora_targets: list[str] | None = None,
        bf16: bool | None = False,
        split: bool = False,
        memory_gb: float | None = None,
    ) -> None:
        super().__init__(default_epochs, default_steps, bf16)
        owner = type(self).__name__
        self.name = os.path.expanduser(name)
        self.lora = check_int(owner, "lora", lora, 0)
        self._lora_options = runs.lora_options(owner, lora, lora_alpha, lora_dropout, lora_targets)
        self.lr = None if lr is None else check_float(owner, "lr", lr, 0.0, open_low=True)
        self.warmup = check_float(owner, "warmup", warmup, 0.0, 1.0, open_high=True)
        self.weight_decay = check_float(owner, "weight_decay", weight_decay, 0.0)
        self.weights_dtype = check_choice(owner, "dtype", dtype, ("float32", "bfloat16"))
        self.samples = check_int(owner, "samples", samples, 0)
        self.sample_tokens = check_int(owner, "sample_tokens", sample_tokens, 1)
        _check_precision(dtype, quantize, lora)
        self.quantize = quantize
        self.tokenization = self._tokenization(chat_template)
        self.tokenizer = self.tokenization.tokenizer
        self.stage_loader: StageLoader | None = None
        if memory_gb is not None:
            check_float(owner, "memory_gb", memory_gb, 0.0, open_low=True)
            if not split:
                raise InputError("--model.memory_gb: decides how a model is split; use -c llm/finetune_split")
        if split:
            self.stage_loader = StageLoader(self, ignore_weights or (), memory_gb)
        if quantize:
            experts.refuse_quantization(self.name, ignore_weights or ())
        self.model = self._load(attention, ignore_weights or ())
        if lora and not lora_targets:
            experts.name_unadapted(self.model)
        self.history.start_from(self.name)
        self.max_context = self.tokenization.max_context
        self._files = pretrained.processor_files(self.name, self.model.config) + causal_lm.tokenizer_files(self.name)
        config = self.model.config.get_text_config()
        if activation_checkpointing:
            if not self.model.supports_gradient_checkpointing:
                raise InputError(f"--model.activation_checkpointing: {type(self.model).__name__} does not support it")
            self.model.gradient_checkpointing_enable({"use_reentrant": False})
        self._use_cache = getattr(config, "use_cache", True)
        # A split model is called with one tensor, so this cannot be an argument of the call.
        config.use_cache = False
        self.model.train()
        self.perplexity = _Perplexity()
        self._loss = LeanLoss()
        self._tokens_per_row: float | None = None
        self._found: tuple[Tensor, Tensor] | None = None
        """The targets of the last batch that was moved to the device, and their places with a loss."""
        self.strict_loading = not (lora or split)  # checkpoints leave frozen weights out, and those of other ranks
        self._whole_checksum = 0 if split else self._checksum()
        self._about: dict[str, Any] | None = None

    def _tokenization(self, chat_template: str | None) -> Tokenization:
        return self.without_weights(self.name, lora=self.lora, chat_template=chat_template)

    def _load(self, attention: str | None, ignored: Sequence[str]) -> Any:
        if not self.lora and pretrained.is_quantized(self.name):
            raise InputError(
                f"--model.name={self.name}: is saved quantized, and such weights cannot be trained; add --model.lora 8"
            )
        if self.stage_loader is not None:
            return self.stage_loader.skeleton(attention, self._lora_options)
        with memory.loading_whole(self.name, self.weights_dtype, bool(self.quantize)):
            return pretrained.load(
                self.name, self.lora, self.weights_dtype, attention, ignored, self.quantize, **self._lora_options
            )

    @property
    def _pretrained(self) -> int:
        """The checksum of all pretrained weights. That of a split model is 0 until they are loaded."""
        return self._whole_checksum if self.stage_loader is None else self.stage_loader.checksum

    @override
    def configure_callbacks(self) -> list[Callback]:
        """Add the advice for a model that does not fit."""
        return [*super().configure_callbacks(), memory.MemoryAdvice()]

    @property
    def _is_quantized(self) -> bool:
        """Whether the weights are quantized, by the option or in their files."""
        return bool(getattr(self.model.config, "quantization_config", None))

    def _checksum(self) -> int:
        return causal_lm.checksum(self.model)

    @classmethod
    def without_weights(cls, name: str, *, lora: int = 0, chat_template: str | None = None, **_: Any) -> Tokenization:
        """Return what :meth:`TextData.preview` needs of the module with these arguments."""
        return Tokenization.of(os.path.expanduser(name), chat_template, adapter=lora > 0)

    def shared_facts(self) -> dict[str, Any]:
        """Return what all ranks and sites must agree on, besides the weights: hashes of the tokenizer and the template."""
        facts = self.tokenization.facts() | runs.lora_facts(self.lora, self._lora_options)
        if self._is_quantized:
            facts["the quantized weights of --model.name, with their scales"] = self._pretrained
        return facts

    @override
    def setup(self, stage: str) -> None:
        """Refuse ranks that have loaded different models or options. Collective."""
        if self.stage_loader is not None:
            self.stage_loader.check(stage)
        if stage != "fit":
            return
        if not isinstance(self.trainer.datamodule, TextData):  # type: ignore[attr-defined]
            raise InputError(f"{type(self).__name__} trains on the data module TextData")
        is_divided = self._sharded or isinstance(self.trainer.strategy, PipelineStrategy | _FSDP)
        if self._is_quantized and is_divided and self.stage_loader is None:
            option = "--model.quantize=4" if self.quantize else f"--model.name={self.name}"
            raise InputError(
                f"{option}: {type(self.trainer.strategy).__name__} cannot split quantized weights; use a strategy "
                "with a whole model on each rank, such as slow_link, or -c llm/finetune_split"
            )
        self._check_pipeline()
        runs.refuse_unequal_ranks(self.trainer, self._run(), self.shared_facts())
        self._adopt_format()
        if self._data.packing:
            self._separation = packing.separation_for(self.model, self._data.row_length)

    @override
    def on_fit_start(self) -> None:
        """Report the speed of the link between the stages of a split model."""
        super().on_fit_start()
        if self.stage_loader is not None:
            speeds.report_link(self.trainer.strategy, self.model, self._data)

    def _adopt_format(self) -> None:
        """Give the model the template and the stop tokens that it is trained with, for its samples and its export."""
        chats = self._data.has_chats or has_unseen_replicas(self.trainer)  # others may bring chats later
        if chats and not self.tokenizer.chat_template:
            self.tokenizer.chat_template = plain_template(self.tokenizer)
        stops = self.tokenization.stops_after_training(chats)
        if stops != list(self.tokenization.stops):
            self.model.generation_config.eos_token_id = stops
        self._about = None

    def _check_pipeline(self) -> None:
        strategy = self.trainer.strategy
        if not isinstance(strategy, PipelineStrategy):
            return
        if self._data.packing:
            raise InputError(
                "--data.packing does not work with a pipeline; remove it, or use --trainer.strategy sharded"
            )
        if self._data.batch_size < strategy.num_microbatches:
            raise InputError(
                f"--data.batch_size={self._data.batch_size}: must be at least the pipeline's num_microbatches, "
                f"{strategy.num_microbatches}"
            )

    # ------------------------------------------------------------------ steps

    @property
    def _is_lean(self) -> bool:
        """Whether the head may be skipped. A pipeline calls it on one stage only, and privacy may use ``torch.func.vmap``."""
        trainer: Any = self.trainer
        return not isinstance(trainer.strategy, PipelineStrategy) and not getattr(trainer.datamodule, "private", False)

    def _forward(self, batch: Batch, **options: Any) -> tuple[Tensor, Any]:
        """Return the sum of the losses of a batch, and the model's output."""
        inputs, targets, *positions = batch
        if positions:
            options |= self._separation(self.model, positions[0])
        with self.bf16.autocast():
            if self.stage_loader is not None and self.stage_loader.shape is not None:
                return self.stage_loader.loss(self.model(inputs), targets), None
            return self._loss(self.model, inputs, targets, self._is_lean, self._places(batch), **options)

    @override
    def transfer_batch_to_device(self, batch: Any, device: torch.device, dataloader_idx: int) -> Any:
        """Find the tokens with a loss while the batch is on the host, so that no step waits for the device."""
        moved = super().transfer_batch_to_device(batch, device, dataloader_idx)
        if not self.trainer.predicting and batch[1].is_cpu:
            self._found = moved[1], places_of(batch[1]).to(device, non_blocking=True)
        return moved

    def _places(self, batch: Batch) -> Tensor:
        """Return the :func:`places_of` of a batch. A pipeline or a split sequence steps on other tensors than were moved."""
        if self._found is not None and self._found[0] is batch[1]:
            return self._found[1]
        return places_of(batch[1])

    def _tokens(self, batch: Batch) -> int:
        """Count the tokens of a batch that have a loss."""
        return len(self._places(batch))

    def _total(self, batch: Batch) -> Tensor:
        """Return the sum of the losses of a batch."""
        total, _ = self._forward(batch)
        return total

    @property
    def loss_count(self) -> Callable[[Batch], int] | None:
        """Tells a pipeline that micro-batches count by their rows. It would compute each loss twice to find that out."""
        if self._trainer is None or not isinstance(self.trainer.strategy, PipelineStrategy):
            return None
        return lambda batch: len(batch[0])

    @override
    def on_train_batch_start(self, batch: Batch, batch_idx: int) -> None:
        """Count the tokens of the whole batch, since the steps of a pipeline see only micro-batches."""
        self._tokens_per_row = None
        if isinstance(self.trainer.strategy, PipelineStrategy):
            self._tokens_per_row = self._tokens(batch) / len(batch[0])

    def _objective(self, batch: Batch) -> tuple[Tensor, Tensor | float]:
        """Return the sum of the losses of a batch, and a penalty that is added to the mean loss."""
        return self._total(batch), 0.0

    @override
    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        """Return the loss; ``train/loss`` is the mean over the tokens of this rank's batch."""
        if self._data.private:
            return self._private_step(batch)
        inputs = batch[0]
        total, penalty = self._objective(batch)
        tokens = self._tokens(batch)
        counted = tokens if self._tokens_per_row is None else len(inputs) * self._tokens_per_row
        log_loss(self, total.detach() / counted, tokens)
        return total / (len(inputs) * self._data.tokens_per_example) + penalty

    def _private_step(self, batch: Batch) -> Tensor:
        """Return the mean loss over the tokens of one example.

        The call with a whole batch only serves the log, for which a few of its examples are enough.
        """
        inputs, targets = (tensor[:_LOGGED] for tensor in batch)
        length = int((targets != IGNORED).any(0).nonzero().max()) + 1  # without the padding for longer examples
        loss = self._total((inputs[:, :length], targets[:, :length])) / (targets != IGNORED).sum()
        self.log("train/loss", loss.detach(), prog_bar=True, batch_size=len(inputs))
        return loss

    @override
    def validation_step(self, batch: Batch, batch_idx: int) -> None:
        """Add a batch to the perplexity over the tokens of all ranks."""
        tokens = self._tokens(batch)
        self.perplexity.update(self._total(batch), tokens)
        self.log("val/perplexity", self.perplexity, batch_size=tokens)

    @override
    def on_validation_epoch_end(self) -> None:
        """Log the loss by the perplexity: Lightning's own weighted mean rounds the ranks' mean number of tokens down."""
        self.log("val/loss", self.perplexity.compute().log(), prog_bar=True, sync_dist=True)

    @override
    def test_step(self, batch: Batch, batch_idx: int) -> None:
        tokens = self._tokens(batch)
        self.perplexity.update(self._total(batch), tokens)
        self.log("test/perplexity", self.perplexity, batch_size=tokens)

    @override
    def on_test_epoch_end(self) -> None:
        self.log("test/loss", self.perplexity.compute().log(), sync_dist=True)

    @override
    def predict_step(self, batch: tuple[list[list[int]], Tensor], batch_idx: int) -> list[dict[str, str]]:
        """Continue the prompts of a batch of ``PromptInputs`` with the likeliest tokens."""
        tokens = getattr(self._data, "max_new_tokens", self.sample_tokens)
        texts = generate(self.model, self.tokenizer, batch[0], tokens, self.max_context, self._sharded)
        return [{"prediction": text} for text in texts]

    @override
    def validation_metrics(self, batches: Iterable[Batch]) -> dict[str, Tensor]:
        for batch in batches:
            self.perplexity.update(self._total(batch), self._tokens(batch))
        perplexity = self.perplexity.compute()
        self.perplexity.reset()
        return {"val/loss": perplexity.log(), "val/perplexity": perplexity}

    @override
    def configure_optimizers(self) -> Any:
        """Return AdamW, or SGD for a strategy without gradients, with a warm-up and a linear decay."""
        default_lr = 1e-3 if self.lora else 1e-4
        return runs.optimizer(self, self.lr, default_lr, self.weight_decay, self.warmup)

    @property
    def _data(self) -> TextData:
        return self.trainer.datamodule  # type: ignore[attr-defined]

    # ------------------------------------------------------------------ samples

    @override
    def on_train_end(self) -> None:
        """Generate with a sharded model, which needs all ranks and their devices."""
        super().on_train_end()
        if not (self.samples and self._sharded):
            return
        if not hasattr(self, "unshard"):  # split by tensor
            self._print_samples()
            return
        self.unshard()  # type: ignore[operator]
        self._print_samples()
        self.reshard()  # type: ignore[operator]

    @override
    def on_fit_end(self) -> None:
        """Generate on rank 0, when a pipeline has made the model whole again."""
        if self.samples and self._is_whole_at_end and self.trainer.is_global_zero and self.trainer.global_step > 0:
            device = self.model.device
            self.model.to(self.trainer.strategy.root_device)
            self._print_samples()
            self.model.to(device)

    @property
    def _is_whole_at_end(self) -> bool:
        strategy = self.trainer.strategy
        if isinstance(strategy, PipelineStrategy):
            return strategy.whole_at_end and self.stage_loader is None
        return not self._sharded

    @property
    def _sharded(self) -> bool:
        return isinstance(self.trainer.strategy, ModelParallelStrategy)

    def _print_samples(self) -> None:
        examples = self._data.prompts_with_answers(self.samples)
        prompts = [prompt for prompt, _ in examples]
        with self.trainer.precision_plugin.forward_context():
            texts = generate(self.model, self.tokenizer, prompts, self.sample_tokens, self.max_context, self._sharded)
        if not self.trainer.is_global_zero:
            return
        for number, ((prompt, answer), text) in enumerate(zip(examples, texts, strict=True), 1):
            print(f"\nsample {number}\n{as_text(self.tokenizer, prompt, answer, text, self.sample_tokens)}", flush=True)

    # ------------------------------------------------------------------ checkpoints

    def _options(self) -> dict[str, Any]:
        options = {"lora": self.lora, "lr": self.lr, "warmup": self.warmup, "weight_decay": self.weight_decay}
        return options | {"dtype": self.weights_dtype, "quantize": self.quantize} | self._lora_options

    def _run(self) -> runs.RunIdentity:
        return {"name": self.name, "pretrained": self._pretrained, "options": self._options()}

    def _describe(self) -> dict[str, Any]:
        """Return the description of the model for ``dopt export``. It is made once."""
        if self._about is not None:
            return self._about
        # The exported configuration gets the original setting, which training has turned off.
        config = self.model.config.get_text_config()
        config.use_cache = self._use_cache
        about = export.describe(self.model, self.tokenizer, files=self._files)
        config.use_cache = False

        start = {"name": causal_lm.absolute(self.name), "lora": self.lora, "dtype": self.weights_dtype}
        if self.quantize:
            start["quantize"] = self.quantize
        start |= {key: value for key, value in self._lora_options.items() if value is not None}
        about["start"] = start
        about["checksum"] = self._pretrained
        about["stops"] = causal_lm.stop_tokens(self.model, self.tokenizer)
        self._about = about
        return about

    @override
    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add what ``dopt export`` and a resumed run need, and leave frozen weights out."""
        super().on_save_checkpoint(checkpoint)
        checkpoint[_TEMPLATE] = self.tokenizer.chat_template
        converted = {"bf16-true": "bfloat16", "16-true": "float16", "64-true": "float64"}.get(self.trainer.precision)
        card = self._card("text-generation", causal_lm.absolute(self.name), self._options())
        checkpoint[export.KEY] = {**self._describe(), "converted": converted, "card": card}
        checkpoint[self._key] = self._run()
        if self.stage_loader is not None:
            self.stage_loader.save(checkpoint)
        if self.lora and not self._sharded:  # a sharded checkpoint is loaded with all its entries
            for key in checkpoint.keys() & _WEIGHTS:
                checkpoint[key] = self._without_frozen(checkpoint[key])

    def _without_frozen(self, state: dict[str, Any]) -> dict[str, Any]:
        frozen = {name for name, _ in self.named_parameters(remove_duplicate=False) if ".lora_" not in name}
        kept = {}
        for name, value in state.items():
            # The scales of a quantized weight lie below its name, as in "q_proj.weight.absmax".
            weight_name = name.partition(".weight.")[0] + ".weight"
            if name not in frozen and weight_name not in frozen:
                kept[name] = value
        return kept

    def _follow_split(self, checkpoint: dict[str, Any]) -> None:
        """Load the layers that this rank has in a checkpoint, or refuse to continue a split run without a split."""
        trainer = self._trainer
        if IN_RANK_FILES in checkpoint and trainer is not None and trainer.state.fn == "fit":
            raise another_run(trainer, "--model.split true, not false")
        refuse_without_weights(checkpoint, "the checkpoint")
        if self.stage_loader is None:
            return
        # Other options are refused before the download, and other weights after it.
        saved = checkpoint.get(self._key)
        runs.refuse_other_checkpoint(trainer, saved and saved | {"pretrained": self._pretrained}, self._run())
        self.stage_loader.resume(checkpoint)

    @override
    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Refuse the checkpoint of another model, or, to continue training, of other options.

        Raises:
            InputError: the model or an option differs from the checkpoint's.
        """
        self._follow_split(checkpoint)
        runs.refuse_other_checkpoint(self._trainer, checkpoint.get(self._key), self._run())
        super().on_load_checkpoint(checkpoint)
        LowRank.restore(self, checkpoint)
        if self.lora and "averaging_state" in checkpoint:  # WeightAveraging insists on the frozen weights, too
            frozen = {
                name: p.detach() for name, p in self.named_parameters(remove_duplicate=False) if ".lora_" not in name
            }
            for key in _WEIGHTS:
                checkpoint[key] = frozen | checkpoint[key]
        if self._trainer is not None and self.trainer.state.fn == "predict":
            self.tokenizer.chat_template = checkpoint.get(_TEMPLATE, self.tokenizer.chat_template)
            if stops := checkpoint[export.KEY].get("stops"):
                self.model.generation_config.eos_token_id = stops


class _Perplexity(Perplexity):
    """Also takes a sum of losses with its number of tokens, which needs no logits."""

    @override
    def update(self, preds: Tensor, target: Tensor | int) -> None:
        if isinstance(target, Tensor):
            super().update(preds, target)
        else:
            self.total_log_probs += preds.detach()
            self.count += target


def _check_precision(dtype: str, quantize: int | None, lora: int) -> None:
    """Refuse weights of few bits, unless LoRA leaves them frozen."""
    if dtype != "float32" and not lora:
        raise InputError(
            f"--model.dtype={dtype}: would round small updates away; add --model.lora 8, or use --trainer.precision "
            "bf16-mixed instead"
        )
    if quantize not in (None, 4):
        raise InputError(f"--model.quantize={quantize}: must be 4, or null")
    if quantize and not lora:
        raise InputError("--model.quantize=4: quantized weights cannot be trained; add --model.lora 8")
