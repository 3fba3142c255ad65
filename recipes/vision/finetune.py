"""The model of ``vision/finetune``: a pretrained timm model with a new head for the classes of the data."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, Literal

import torch
from timm.data import Mixup, resolve_data_config
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt.callbacks import LowRank
from lightning_dopt.errors import RefusalError
from lightning_dopt.export import KEY
from lightning_dopt.lightning import Callback, rank_zero_info, rank_zero_warn
from lightning_dopt.lowrank.convert import conversions
from lightning_dopt.lowrank.saved import create_timm
from lightning_dopt.tools import check_choice, check_float, check_int

from .._common import resuming
from .._common.classifier import Classifier
from .._common.data_sharing import on_every_rank
from .._common.errors import InputError
from .._common.length import AVERAGING
from .._common.loss_log import log_loss
from ..predictions import Inputs
from . import network, optimizers, speed
from .ema import ModelEma
from .pictures import PictureFolder
from .reading import FULL_BITS

_FROZEN = "lightning_dopt.frozen_statistics"
"""Entry of a checkpoint that says whether BatchNorm has kept its statistics."""
_FIXED = ("pretrained", "seed", "optimizer", "opt", "opt_kwargs")
"""The options that a run cannot change, besides those that shape the network."""
_OF_NETWORK = ("name", "image_size", "model_args")


class Finetune(Classifier):
    """Fine-tunes a timm model on a :class:`PictureFolder` with a linear warm-up and a cosine decay.

    Logs ``train/loss`` and, over all ranks, ``val/loss`` and ``val/acc``. The network is built once the classes are known: in
    the data module's ``setup``, or from a checkpoint.

    Args:
        name: A timm model: its name, ``owner/name`` on the hub, or a folder.
        image_size: Height and width of the model's input; ``None`` is the size that it was trained on.
        lr: Peak of the learning rate; ``None`` means 5e-4.
        head_lr_factor: The new head learns this many times faster than the pretrained layers.
        weight_decay: Decay of matrices and kernels.
        optimizer: ``adamw``, or ``sgd`` without momentum. The latter is for strategies such as ``zeroth_order`` and ``demo``.
        warmup: Fraction of the steps in which the learning rate rises.
        freeze_statistics: Let BatchNorm use its pretrained statistics instead of those of each batch. ``None`` does so if
            ranks have different classes: the batches of each would have other statistics than the data of all.
        pretrained: ``False`` starts from random weights.
        model_args: Further arguments of ``timm.create_model``, such as ``{drop_path_rate: 0.1}``.
        seed: Seed of the new weights. It makes them equal on all ranks.
        default_epochs: The epochs of a run whose Trainer has neither ``max_epochs`` nor ``max_steps``.
        opt: An optimizer of timm, such as ``sgd``, ``lamb`` or ``lion``. It replaces ``optimizer``.
        momentum: The momentum of ``opt``, if it has one.
        opt_kwargs: Further arguments of ``opt``, such as ``{eps: 1.0e-6}``.
        smoothing: Label smoothing, such as 0.1.
        mixup: The alpha of mixup, such as 0.2; 0 turns it off.
        cutmix: The alpha of CutMix, such as 1.0; 0 turns it off.
        mixup_prob: The probability that a batch is mixed.
        mixup_switch_prob: The probability of CutMix if both are on.
        model_ema: Validate and save a moving average of the weights.
        model_ema_decay: The weight of the old average in each step.
        model_ema_warmup: Raise that decay gradually. Without this, a short run ends near its initial weights.
        bf16: Compute in bfloat16 mixed precision; ``None`` does so on GPUs that support it.
        channels_last: Keep weights and images in that layout; ``None`` does so on GPUs.
        compile: Train with ``torch.compile`` on each block, so that gradients are still sent during the backward pass.
    """

    model: nn.Module

    def __init__(
        self,
        name: str = "resnet18.a1_in1k",
        *,
        image_size: int | None = None,
        lr: float | None = None,
        head_lr_factor: float = 10.0,
        weight_decay: float = 0.05,
        optimizer: Literal["adamw", "sgd"] = "adamw",
        warmup: float = 0.1,
        freeze_statistics: bool | None = False,
        pretrained: bool = True,
        model_args: dict[str, Any] | None = None,
        seed: int = 0,
        default_epochs: int | None = None,
        opt: str | None = None,
        momentum: float = 0.9,
        opt_kwargs: dict[str, Any] | None = None,
        smoothing: float = 0.0,
        mixup: float = 0.0,
        cutmix: float = 0.0,
        mixup_prob: float = 1.0,
        mixup_switch_prob: float = 0.5,
        model_ema: bool = False,
        model_ema_decay: float = 0.9998,
        model_ema_warmup: bool = True,
        bf16: bool | None = False,
        channels_last: bool | None = False,
        compile: bool = False,
    ) -> None:
        super().__init__(default_epochs, bf16)
        owner = type(self).__name__
        self.save_hyperparameters(ignore=["bf16", "channels_last", "compile"])  # these follow the machine
        self._channels_last = channels_last
        self._is_channels_last = False
        self._compiles = compile
        self.name, self.model_args = network.timm_name(name), dict(model_args or {})
        self.pretrained, self.freeze_statistics = pretrained, freeze_statistics
        if pretrained:
            self.history.start_from(self.name)
        else:  # the name alone would give only the architecture
            self.start_options = "--model.name with --model.pretrained true"
        self._chooses = freeze_statistics is None
        self.image_size = None if image_size is None else check_int(owner, "image_size", image_size, 1)
        self.lr = None if lr is None else check_float(owner, "lr", lr, 0.0, open_low=True)
        self.head_lr_factor = check_float(owner, "head_lr_factor", head_lr_factor, 0.0, open_low=True)
        self.weight_decay = check_float(owner, "weight_decay", weight_decay, 0.0)
        self.optimizer = check_choice(owner, "optimizer", optimizer, ("adamw", "sgd"))
        self.warmup = check_float(owner, "warmup", warmup, 0.0, 1.0, open_high=True)
        self.seed = check_int(owner, "seed", seed, 0)
        self.opt = opt
        self._opt_options = {"momentum": check_float(owner, "momentum", momentum, 0.0, 1.0), **(opt_kwargs or {})}
        if opt is not None:
            optimizers.check_name(opt)
        elif opt_kwargs or momentum != 0.9:
            raise InputError(
                "--model.momentum and --model.opt_kwargs need an optimizer of timm, such as --model.opt sgd"
            )
        self.smoothing = check_float(owner, "smoothing", smoothing, 0.0, 1.0, open_high=True)
        self._mixes = bool(mixup or cutmix)
        self._mixup_options = {
            "mixup_alpha": check_float(owner, "mixup", mixup, 0.0),
            "cutmix_alpha": check_float(owner, "cutmix", cutmix, 0.0),
            "prob": check_float(owner, "mixup_prob", mixup_prob, 0.0, 1.0),
            "switch_prob": check_float(owner, "mixup_switch_prob", mixup_switch_prob, 0.0, 1.0),
        }
        decay = check_float(owner, "model_ema_decay", model_ema_decay, 0.0, 1.0, open_high=True)
        if decay != 0.9998 and not model_ema:
            rank_zero_warn("--model.model_ema_decay has no effect without --model.model_ema true")
        self._ema = ModelEma(decay, model_ema_warmup) if model_ema else None
        self.data_config: dict[str, Any] = {}
        """How images are prepared, as arguments of ``timm.data.create_transform``."""
        self.bits = FULL_BITS
        """The bits of white in images with more than 8."""
        self._source_args: dict[str, Any] = {}

    @classmethod
    def without_weights(cls, **arguments: Any) -> Finetune:
        """Return what :meth:`PictureFolder.preview` needs of the module with these arguments."""
        return cls(**arguments | {"pretrained": False})

    def input_for(self, data: PictureFolder) -> dict[str, Any]:
        """Build the network with random weights, and return its :attr:`data_config`."""
        self._build(data.classes, data.channels, pretrained=False)
        return self.data_config

    def shared_facts(self) -> dict[str, Any]:
        """Return what all ranks and sites must agree on, besides the weights."""
        return {
            # Hosted runs have stored this name.
            "the preparation of pictures (--model.image_size, --data.channels)": self.data_config,
            "--data.bits": self.bits,
        }

    def configure_callbacks(self) -> list[Callback]:
        """Return the callback of ``model_ema``."""
        super().configure_callbacks()
        if self._ema is None:
            return []
        if any(self._places_of(name) for name in AVERAGING):
            raise InputError("--model.model_ema and a callback would both average the weights; remove one of them")
        return [self._ema]

    def setup(self, stage: str) -> None:
        """Build the network, unless the data module has seen to that. Collective."""
        self.build_for(getattr(self.trainer, "datamodule", None), stage)

    def build_for(self, data: Any, stage: str) -> None:
        """Build the network for the classes and channels of the data, unless there is one. Collective."""
        if stage in ("test", "predict") and self.pretrained and not self.label_names:
            on_every_rank(self.trainer, self._build_as_trained)
        if self.label_names or isinstance(data, Inputs):  # for these, a checkpoint has the classes
            return
        if not isinstance(data, PictureFolder):
            raise InputError(
                f"{type(self).__name__} takes its classes from a PictureFolder: pass one as the data module"
            )
        on_every_rank(self.trainer, lambda: self._build(data.classes, data.channels, self.pretrained))
        self.bits = data.bits
        normalizes_batches = any(getattr(module, "track_running_stats", False) for module in self.modules())
        if stage != "fit" or not (data.sites_differ and normalizes_batches) or self.freeze_statistics:
            return
        if self._chooses and self.pretrained:
            self.freeze_statistics = True
            self.train(self.training)
            rank_zero_info(
                "machines may have different classes, so BatchNorm keeps its pretrained statistics (--model.freeze_statistics)"
            )
        else:
            advice = (
                "try --model.freeze_statistics true"
                if self.pretrained
                else "use a model without it, such as resnet50_gn"
            )
            rank_zero_warn(
                "machines may have different classes, so BatchNorm learns different statistics on each, and the mean "
                f"model may validate badly: {advice}"
            )

    def classes_in(self, checkpoint: Mapping[str, Any]) -> list[str]:
        """See :class:`Classifier`."""
        return list(checkpoint.get(KEY, {}).get("label_names", ()))

    def reorder_classes(self, classes: list[str]) -> None:
        """See :class:`Classifier`."""
        super().reorder_classes(classes)
        self._pretrained_cfg["label_names"] = list(classes)

    def _build_as_trained(self) -> None:
        """Build the network with its own classes and input, if ``name`` is a trained classifier such as an export."""
        source = network.source_config(self.name)
        if source.get("label_names"):
            self._build(source["label_names"], source["pretrained_cfg"]["input_size"][0], pretrained=True)
            self.bits = source.get("bits", FULL_BITS)

    def _build(self, classes: list[str], channels: int, pretrained: bool, config: dict[str, Any] | None = None) -> None:
        def create() -> Any:
            with torch.random.fork_rng(devices=[]):
                torch.default_generator.manual_seed(self.seed)
                model: Any = create_timm(
                    self.name, pretrained, num_classes=len(classes), in_chans=channels, **self.model_args
                )
                if pretrained:
                    network.fit_head(model, self.name, classes)
            return model

        try:
            model = create()
            self._source_args = network.source_config(self.name).get("model_args", {})
            config = config or self._config(model, channels)
            if config.get("fixed_input_size") and self.image_size and "img_size" not in self.model_args:
                self.model_args["img_size"] = self.image_size  # timm resizes the embedding of positions
                model = create()
        except (RuntimeError, TypeError, AssertionError, KeyError, OSError) as error:
            raise RefusalError(f"--model.name {self.name}: timm cannot load it: {error}") from error
        self._is_channels_last = speed.uses_channels_last(self._channels_last, self._trainer)
        if self._is_channels_last:
            model.to(memory_format=torch.channels_last)
        self.model = model
        self._name_outputs(classes)
        self._pretrained_cfg = config | {"num_classes": len(classes), "label_names": list(classes)}
        self.data_config = resolve_data_config(pretrained_cfg=config)
        self.train(self.training)

    def _config(self, model: Any, channels: int) -> dict[str, Any]:
        """The model's ``pretrained_cfg`` as plain data, with the size and the channels of this run."""
        stale = (
            "url",
            "file",
            "hf_hub_id",
            "hf_hub_filename",
            "source",
            "test_input_size",
            "test_crop_pct",
            "label_offset",
            "label_descriptions",
        )
        config = {key: value for key, value in model.pretrained_cfg.items() if key not in stale}
        config |= resolve_data_config(pretrained_cfg=config)
        sides = config["input_size"][1:] if self.image_size is None else (self.image_size,) * 2
        config["input_size"] = (channels, *sides)
        for key in ("mean", "std"):
            if len(config[key]) != channels:
                config[key] = [sum(config[key]) / len(config[key])] * channels
        plain: dict[str, Any] = json.loads(json.dumps(config))
        return plain

    def train(self, mode: bool = True) -> Finetune:
        """See ``nn.Module``; frozen statistics stay so."""
        super().train(mode)
        for module in self.modules() if self.freeze_statistics else ():
            if getattr(module, "track_running_stats", False):
                module.eval()
        return self

    def forward(self, images: Tensor) -> Tensor:
        """Logits, shape (B, classes), of images that are prepared as :attr:`data_config` says."""
        if self._is_channels_last:
            images = images.contiguous(memory_format=torch.channels_last)
        with self.bf16.autocast():
            logits: Tensor = self.model(images)
        return logits.float() if self.bf16.is_used else logits

    def on_fit_start(self) -> None:
        """Compile, now that a checkpoint has been loaded and the layers are final."""
        super().on_fit_start()
        if self._compiles:
            speed.compile_blocks(self.model, self.trainer)

    def training_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> Tensor:
        """Mean cross-entropy of one batch."""
        images, targets = self._mixed(batch[0], batch[1])
        loss = functional.cross_entropy(self(images), targets, label_smoothing=self.smoothing)
        log_loss(self, loss)
        return loss

    def _mixed(self, images: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
        """Apply mixup or CutMix, if one is on. The labels then become probabilities."""
        if not self._mixes:
            return images, labels
        mix = Mixup(**self._mixup_options, label_smoothing=0.0, num_classes=len(self.label_names))
        # timm mixes in place, and needs an even number of images. In an odd batch, the first is paired with itself.
        count = len(labels)
        even = torch.arange(count + count % 2, device=labels.device) % count
        images, targets = mix(images[even], labels[even])
        return images[:count], targets[:count]

    def _validated_logits(self, images: Tensor) -> Tensor:
        """Return the logits of the moving average, if there is one. Swapping it in would compete with the strategy."""
        if self._ema is None or not self._ema.average or self.trainer.sanity_checking:
            return self(images).float()
        own = self.state_dict()
        average = {name: tensor.to(own[name].dtype) for name, tensor in self._ema.average.items()}
        return torch.func.functional_call(self, average, (images,), tie_weights=False).float()

    def configure_optimizers(self) -> Any:
        """The optimizer, without decay of norms and biases, and a schedule over all steps."""
        lr = self.lr or 5e-4
        head = {id(p) for p in network.head_of(self.model).parameters()}
        kinds: dict[tuple[bool, bool], list[nn.Parameter]] = {}
        for p in self.parameters():
            if p.requires_grad:
                kinds.setdefault((id(p) in head, p.dim() >= 2), []).append(p)
        groups = [
            {
                "params": params,
                "lr": lr * (self.head_lr_factor if new else 1.0),
                "weight_decay": self.weight_decay * decays,
            }
            for (new, decays), params in kinds.items()
        ]
        if self.opt is not None:
            optimizer = optimizers.create(self.opt, groups, **{"lr": lr, **self._opt_options})
        elif self.optimizer == "sgd":
            optimizer = torch.optim.SGD(groups, lr=lr)
        else:
            optimizer = torch.optim.AdamW(groups, lr=lr)
        steps = self.trainer.estimated_stepping_batches
        if not 0 <= steps < math.inf:
            raise InputError("the learning rate decays until the end: set --trainer.max_epochs or --trainer.max_steps")
        warmup = round(self.warmup * steps)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: _warmup_cosine(step, warmup, int(steps)))
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Describe the network, for ``dopt export`` and for loading without the data."""
        super().on_save_checkpoint(checkpoint)
        if self._ema is not None:
            self._ema.add_to(checkpoint)
        options = _options(self.hparams) | {"freeze_statistics": bool(self.freeze_statistics)}
        base = self.model.pretrained_cfg.get("hf_hub_id") or self.name  # type: ignore[union-attr, operator]
        card = self._card("image-classification", base if self.pretrained else None, options)
        checkpoint[KEY] = self._description() | {"card": card}
        if converted := conversions(self):
            checkpoint[KEY]["low_rank"] = converted
        checkpoint[_FROZEN] = bool(self.freeze_statistics)

    def _description(self) -> dict[str, Any]:
        return {
            "kind": "timm",
            "prefix": "model.",
            "name": self.name,
            "num_classes": len(self.label_names),
            "in_chans": self.data_config["input_size"][0],
            "label_names": self.label_names,
            "pretrained_cfg": self._pretrained_cfg,
            "model_args": self.model_args,
            "source_args": self._source_args,
            "bits": self.bits,
        }

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Build the network of the checkpoint; refuse to resume a run of another model or of other classes."""
        saved, trainer = checkpoint.get(KEY, {}), self._trainer
        source = trainer.ckpt_path if trainer is not None else "the checkpoint"
        if saved.get("kind") != "timm":
            raise InputError(f"{source} is not a checkpoint of vision/finetune")
        self.follow_order(checkpoint)
        if self.label_names and trainer is not None and trainer.state.fn == "fit":
            self._compare_options(checkpoint)
        super().on_load_checkpoint(checkpoint)
        bits = saved.get("bits", FULL_BITS)
        if self.label_names and bits != self.bits:
            rank_zero_warn(f"{source} was trained with --data.bits {bits}, and keeps that instead of {self.bits}")
        self.bits = bits
        if self._chooses:  # a run continues as it began
            self.freeze_statistics = checkpoint.get(
                _FROZEN, checkpoint.get("hyper_parameters", {}).get("freeze_statistics")
            )
            self.train(self.training)
        if self.label_names:
            there, here = _essentials(saved), _essentials(self._description())
            differ = [f"{key} {there[key]}, not {here[key]}" for key in here if there[key] != here[key]]
            if not differ:
                LowRank.restore(self, checkpoint)
                return
            if trainer is None:
                raise InputError(f"{source} comes from a different run, with {differ[0]}")
            if trainer.strategy.restore_checkpoint_after_setup:  # the network is sharded already
                raise InputError(f"{source} has {differ[0]}: evaluate it with --trainer.strategy auto")
        self.name, self.model_args = saved["name"], saved["model_args"]
        self.image_size = None
        # ZerothOrderStrategy may save updates only, which need the weights that the run began with.
        pretrained = self.pretrained and not checkpoint["state_dict"]
        self._build(saved["label_names"], saved["in_chans"], pretrained, saved["pretrained_cfg"])
        LowRank.restore(self, checkpoint)

    def _compare_options(self, checkpoint: dict[str, Any]) -> None:
        resuming.compare(self.trainer, _essentials(checkpoint[KEY]), _essentials(self._description()))
        stored = _options(checkpoint.get("hyper_parameters", {}))
        now = _options(self.hparams)
        # Only stored options can be compared, and a run that has chosen its statistics keeps them.
        names = [name for name in now if name in stored and name not in _OF_NETWORK]
        if self._chooses or checkpoint.get(_FROZEN) == self.freeze_statistics:
            names = [name for name in names if name != "freeze_statistics"]
        before, after = ({f"--model.{name}": values[name] for name in names} for values in (stored, now))
        resuming.compare(self.trainer, before, after, [f"--model.{name}" for name in names if name not in _FIXED])


def _options(hparams: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in hparams.items() if not name.startswith(("_", "default_"))}


def _essentials(description: dict[str, Any]) -> dict[str, Any]:
    return {
        "the model": description["name"],
        "the classes": description["label_names"],
        "the input size": description["pretrained_cfg"]["input_size"],
        "the model_args": description["model_args"],
    }


def _warmup_cosine(step: int, warmup: int, steps: int) -> float:
    if step < warmup:
        return (step + 1) / (warmup + 1)
    return 0.5 * (1 + math.cos(math.pi * min(1.0, (step - warmup) / max(1, steps - warmup))))
