"""Inference on several ranks over slow links. Call these in ``predict_step`` with ``world=self.trainer.strategy.world``.

```python no-run
from lightning.pytorch import Trainer

import lightning_dopt as dopt


class Sampler(MyDiffusion):
    def predict_step(self, noise, batch_idx):
        denoiser = lambda x, timestep: self.model(x, timestep).sample
        return dopt.inference.sample_by_steps(denoiser, self.scheduler, noise, self.trainer.strategy.world)


trainer = Trainer(devices=2, strategy=dopt.ReplicaStrategy(), use_distributed_sampler=False)
samples = trainer.predict(Sampler(), loader)
```

The samplers take a scheduler of ``diffusers``, and need the same batch and seed on all ranks. ``sample_by_patches`` takes
diffusion transformers without cross-attention, and refuses U-Nets.

**Use** ``sample_by_steps`` on a slow link, and ``sample_by_patches`` for large images on a fast one. Compare both with plain
sampling in fewer steps first. ``draft_and_verify`` saves time only if the small model is much cheaper than the large one. In
the timed runs, with small models on CPUs, only ``prefill`` beats its plain counterpart clearly.

The cache of ``prefill`` keeps all keys, also with a sliding window. Recurrent layers, and rotary tables that depend on the
prompt's length, are refused.

``dopt recipes run llm/prefill`` and ``llm/drafts`` run ``prefill`` and ``draft_and_verify`` on two processes.
"""

from lightning_dopt.contrib.inference.diffusion import sample, sample_by_patches, sample_by_steps
from lightning_dopt.contrib.inference.prefill import prefill
from lightning_dopt.contrib.inference.speculative import draft_and_verify

__all__ = ["draft_and_verify", "prefill", "sample", "sample_by_patches", "sample_by_steps"]
