"""What a row of the table trains: a tiny classifier, or a fine-tuning recipe with a tiny model and files that are made here."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.gpu.models import BATCH, loader
from benchmarks.gpu.ranks import Place
from lightning_dopt.data import PoissonSampler


@dataclass
class Task:
    """A module, and the data of each stage as arguments of the Trainer's method; ``None`` if the module lacks the stage."""

    module: L.LightningModule
    fit: dict[str, Any]
    validate: dict[str, Any]
    test: dict[str, Any] | None
    predict: dict[str, Any] | None


def classify(module: L.LightningModule, place: Place, steps: int, poisson: bool = False) -> Task:
    """Two epochs of random vectors."""
    fit = {"train_dataloaders": loader(steps // 2 * place.size), "val_dataloaders": loader(place.size, seed=1)}
    if poisson:
        samples: Any = fit["train_dataloaders"].dataset
        sampler = PoissonSampler(range(place.rank, len(samples), place.size), BATCH, seed=place.rank)
        fit["train_dataloaders"] = DataLoader(samples, BATCH, sampler=sampler)
    unseen = {"dataloaders": loader(place.size, seed=2)}
    return Task(module, fit, unseen, unseen, unseen)


def _files(place: Place, write: Callable[[Path], None]) -> Path:
    """A folder that all ranks share, written by the first one that is done."""
    shared, own = place.folder / "files", place.folder / f"files{place.rank}"
    if not shared.exists():
        own.mkdir()
        write(own)
        with contextlib.suppress(OSError):
            os.rename(own, shared)
    return shared


def write_pictures(folder: Path) -> None:
    """Write dark and light noise in three splits."""
    from PIL import Image

    generator = torch.Generator().manual_seed(0)
    for split, count in (("train", 20), ("val", 3), ("test", 3)):
        for label, brightest in (("dark", 128), ("light", 256)):
            (folder / split / label).mkdir(parents=True)
            for index in range(count):
                pixels = torch.randint(brightest, (16, 16, 3), generator=generator, dtype=torch.uint8)
                Image.fromarray(pixels.numpy()).save(folder / split / label / f"{index}.png")


def vision(place: Place) -> Task:
    """``vision/finetune``: a narrow ResNet on pictures of noise."""
    from recipes.vision.finetune import Finetune
    from recipes.vision.pictures import PictureFolder

    narrow = {"channels": [4, 4, 4, 4], "stem_width": 4}
    module = Finetune("resnet10t", image_size=64, pretrained=False, model_args=narrow, optimizer="sgd", lr=0.01)
    data = {"datamodule": PictureFolder(str(_files(place, write_pictures)), batch_size=4, num_workers=0)}
    images: Any = torch.randn(4, 3, 64, 64, generator=torch.Generator().manual_seed(0))
    return Task(module, data, data, data, {"dataloaders": DataLoader(images, batch_size=2)})


def _write_llama(folder: Path, experts: int = 0) -> None:
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = ["end", "fish", "bird", "swims", "flies", "and", "a", "the"]
    tokenizer = Tokenizer(models.WordLevel({word: k for k, word in enumerate(words)}, "end"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    library: Any = transformers
    library.utils.logging.disable_progress_bar()
    library.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="end").save_pretrained(folder / "model")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    with torch.random.fork_rng(devices=[]):
        # It follows the run's seed. With 1 the router would have a tie between two experts, which a last bit decides.
        torch.default_generator.manual_seed(torch.initial_seed() + 1)
        config = library.LlamaConfig(
            vocab_size=len(words), max_position_embeddings=8, tie_word_embeddings=True, **sizes
        )
        if experts:
            more = {"num_local_experts": experts, "num_key_value_heads": 2, "initializer_range": 0.2}
            config = library.MixtralConfig(vocab_size=len(words), max_position_embeddings=8, **sizes, **more)
        library.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "model")
        rows: Tensor = torch.randint(1, len(words), (48, 7))
    lines = [json.dumps({"text": " ".join(words[k] for k in row)}) for row in rows.tolist()]
    (folder / "texts.jsonl").write_text("\n".join(lines))


def llm(place: Place, lora: int = 0, experts: int = 0) -> Task:
    """``llm/finetune``: a Llama of one layer on random words, or a Mixtral with some experts.

    It has no test, and predicts by the samples that ``fit`` prints.
    """
    from recipes.llm.finetune import CausalLM, TextData

    folder = _files(place, partial(_write_llama, experts=experts))
    module = CausalLM(str(folder / "model"), lora=lora, lr=1e-3, samples=1, sample_tokens=2)
    data = {"datamodule": TextData(str(folder / "texts.jsonl"), val_fraction=0.15)}
    return Task(module, data, data, None, None)
