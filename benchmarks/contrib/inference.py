"""``python -m benchmarks.contrib.inference [sampling] [sampling_fast] [drafts] [prefill]``: times on two nodes of ``dopt slow``.

``drafts`` needs its two models in the local cache of the hub. Results go to ``docs/_data/results/inference.json``.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.support.behind_links import Found, Part, main, trainer
from lightning_dopt.contrib import inference

Ways = Mapping[str, Callable[[], object]]
REPEATS = 3


class Timed(L.LightningModule):
    """Times some ways to use a model, in turn, within ``predict_step``."""

    def __init__(self, model: nn.Module, ways: Callable[[Any], Ways]) -> None:
        super().__init__()
        self.model, self.ways = model, ways
        self.seconds: dict[str, list[float]] = {}

    def predict_step(self, batch: Tensor, batch_idx: int) -> None:
        """Run each way once."""
        for name, way in self.ways(self.trainer.strategy).items():
            self.trainer.strategy.barrier()
            start = time.perf_counter()
            way()
            self.seconds.setdefault(name, []).append(time.perf_counter() - start)

    def table(self, strategy: Any, what: str, unit: str, count: int = 1) -> Found:
        """Run all repetitions, and return the milliseconds of each way, divided by ``count``."""
        batches: Any = torch.zeros(REPEATS)
        trainer(strategy).predict(self, DataLoader(batches), return_predictions=False)
        rows = []
        for name, seconds in self.seconds.items():
            ms = [1e3 * each / count for each in seconds]
            rows.append([name, f"{statistics.median(ms):.0f}", f"{min(ms):.0f} to {max(ms):.0f}"])
        return {
            "columns": [what, unit, "minimum to maximum"],
            "rows": rows,
            "spread": "median of three repetitions in one run",
        }


def sampling() -> Found:
    """The transformer of the diffusion recipe draws 100 samples. Its weights are random: they do not change the time."""
    from recipes.papers.diffusion import DigitDiffusion

    torch.manual_seed(0)
    module, noise = DigitDiffusion(), torch.randn(100, 1, 8, 8)
    network, scheduler = module.denoiser(torch.arange(100) % 10), module.scheduler(50)

    def ways(strategy: Any) -> Ways:
        by_patches = partial(inference.sample_by_patches, network, scheduler, noise, strategy.world, module.model)
        return {
            "plain": lambda: inference.sample(network, scheduler, noise),
            "plain, 28 steps": lambda: inference.sample(network, module.scheduler(28), noise),
            "by steps": lambda: inference.sample_by_steps(network, scheduler, noise, strategy.world),
            "by patches": by_patches,
            "by patches, `Int4`": partial(by_patches, codec=dopt.Int4()),
        }

    return Timed(module.model, ways).table(dopt.ReplicaStrategy(), "sampler", "ms")


def drafts(new: int = 24) -> Found:
    """Time until the device, rank 0, has the tokens of gpt2."""
    import transformers

    library: Any = transformers
    loaded: dict[str, Any] = {}

    def streamed(world: dopt.ProcessGroupWorld, prompt: Tensor, asks: bool) -> None:
        """The server sends each token when it has it; if the device asks for each, a token takes a round trip."""
        tokens, cache, pending = prompt[None], None, []
        for k in range(new):
            if asks or k == 0:
                request = prompt.int().view(torch.uint8)[: None if k == 0 else 4]
                world.exchange(*(({}, {0: len(request)}) if world.rank else ({1: request}, {})), "tokens").wait()
            if world.rank:
                output = loaded["model"](tokens, past_key_values=cache, use_cache=True)
                tokens, cache = output.logits[:, -1:].argmax(-1), output.past_key_values
            answer = tokens[0, -1:].int().view(torch.uint8)
            pending.append(world.exchange(*(({0: answer}, {}) if world.rank else ({}, {1: 4})), "tokens"))
            while pending and (asks or k == new - 1):
                pending.pop(0).wait()

    def ways(strategy: Any) -> Ways:
        world, name = strategy.world, ("distilbert/distilgpt2", "openai-community/gpt2")[strategy.global_rank]
        if not loaded:
            loaded["model"] = library.AutoModelForCausalLM.from_pretrained(name).eval()
            tokenizer = library.AutoTokenizer.from_pretrained(name)
            loaded["prompt"] = tokenizer("The history of the telephone begins", return_tensors="pt").input_ids[0]
        return {
            "the server streams": partial(streamed, world, loaded["prompt"], False),
            "the device asks for each token": partial(streamed, world, loaded["prompt"], True),
            "`draft_and_verify`": partial(inference.draft_and_verify, loaded["model"], loaded["prompt"], world, new),
        }

    return Timed(nn.Identity(), ways).table(dopt.ReplicaStrategy(), "decoding", "ms per token", new)


def prefill() -> Found:
    """A Llama with four layers of width 512, split by tensor, reads one prompt of 512 tokens."""
    import transformers

    library: Any = transformers
    torch.manual_seed(0)
    sizes = {"hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 4, "num_attention_heads": 8}
    model, tokens = library.LlamaForCausalLM(library.LlamaConfig(vocab_size=256, **sizes)), torch.randint(256, (1, 512))

    def ways(strategy: Any) -> Ways:
        return {f"`chunks={k}`": partial(inference.prefill, model, tokens, k) for k in (1, 2, 4)}

    return Timed(model, ways).table(dopt.ShardedStrategy(split="tensor"), "prefill", "ms")


PARTS = {
    "sampling": Part(sampling, mbit=100.0, ms=1.0),
    "sampling_fast": Part(sampling, mbit=2000.0),
    "drafts": Part(drafts, mbit=20.0, ms=25.0),
    "prefill": Part(prefill, mbit=400.0),
}

if __name__ == "__main__":
    main("benchmarks.contrib.inference", PARTS, __doc__)
