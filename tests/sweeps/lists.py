"""The public lists."""

from functools import cache
from importlib import import_module

from tests.sweeps.harness import Trial

TITLES = {
    "trainer_features": "callbacks, precisions and tuner of Lightning",
    "manual_optimization": "patterns of manual optimization, on two nodes of two",
    "drawn_modules": "drawn modules, with a lossless codec and resumed",
    "drawn_trainers": "drawn scripts that read, stop, skip and roll back, under lossy names",
    "schedulers": "schedulers of torch and timm",
    "optimizers": "optimizers of torch, timm and transformers",
    "layers": "layers of `torch.nn`",
    "adapters": "methods of peft",
    "architectures": "architectures, mostly of transformers",
    "timm_families": "families of timm",
    "diffusion": "models of diffusers",
    "detection": "detectors of torchvision",
}
WITHOUT_CONTROL = {
    **dict.fromkeys(("BatchSizeFinder", "scale_batch_size"), "Lightning refuses it on several ranks"),
    **dict.fromkeys(("transformer-engine", "transformer-engine-float16", "SyncBatchNorm"), "it needs a GPU"),
    "XLORA": "it mixes adapters from files, which the sweep does not create",
}
"""The entries that also fail without this package."""


@cache
def cases(name):
    return import_module(f"tests.sweeps.{name}").cases()


def trial(title, name):
    """Return the trial of an entry. A list may have its own kind."""
    kind = getattr(import_module(f"tests.sweeps.{title}"), "OwnTrial", Trial)
    return kind(cases(title)[name])
