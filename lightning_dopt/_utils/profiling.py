"""Names for the phases of a round in the traces of ``torch.profiler``.

A trace of ``torch.profiler`` shows the phases of each round as named ranges:

```python no-run
with torch.profiler.profile() as profiler:
    trainer.fit(model, loader)  # a few rounds are enough
profiler.export_chrome_trace(f"rank{trainer.global_rank}.json")
```

| range | time spent to |
|---|---|
| ``dopt::shape`` | prepare this rank's change, which ``slow_link`` orthogonalizes |
| ``dopt::encode`` | add the error memory and compress; with fixed ranks it contains the first ``dopt::send`` |
| ``dopt::send`` | start a transfer, which then continues in the background |
| ``dopt::wait`` | wait for the link, or for a slower rank |
| ``dopt::decode`` | decompress and combine the messages; a mean in several transfers also prepares the next one here |
| ``dopt::outer_step`` | update the shared model |
| ``dopt::merge`` | bring the result into this rank's weights or gradients |

A plan shows only the phases that it has. With NCCL the GPU waits and the host does not, so look for NCCL's kernels instead of
``dopt::wait``.

In a hosted run or at a bucket, ``dopt::wait`` is the time for which a round stops training. On a machine's first rank it
contains ``dopt::merge``, and the copies ``dopt::read_weights`` and ``dopt::write_weights``. The other phases run in background
threads of that rank. A trace has them only with
``profile(experimental_config=torch.profiler._ExperimentalConfig(profile_all_threads=True))``, which needs a recent torch. The
profiler must run in the process that trains, so this does not work with ``start_method="spawn"`` or ``"fork"``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch.profiler import record_function

_NO_RANGE = nullcontext()


def phase(name: str) -> AbstractContextManager[Any]:
    """Return a context that a profile shows as ``dopt::<name>``.

    Do not yield or await inside it: simulated ranks and tasks share a thread, so their ranges would overlap.
    """
    # A range costs some microseconds even without a profiler, and some plans communicate in every step.
    if not torch.autograd.profiler._is_profiler_enabled:
        return _NO_RANGE
    return record_function(f"dopt::{name}")
