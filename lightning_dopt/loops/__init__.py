"""Plans in other loops than that of Lightning's Trainer: plain torch, Fabric, and the Trainer of transformers.

``run.py`` has :class:`Run`, the object that a loop talks to. ``fabric.py`` and ``hugging_face.py`` create one, and call it for the
user. ``site.py`` has its subclass for a hosted run or a bucket.
A run delegates to these modules, which know only its base class in ``state.py``:

* ``startup.py`` checks the arguments and connects the ranks.
* ``steps.py`` finds the optimizer steps of the loop.
* ``agreement.py`` checks that all ranks make the same calls.
* ``mean_model.py`` swaps the mean model in and out.
* ``order.py`` gives loaders their machine's order, and ``same_batches.py`` warns if machines read the same batches.
* ``saving.py`` writes and reads checkpoints.
* ``early_saves.py`` saves after SIGTERM, or after the loss of other machines.

Terms:

* The *mean model* is the average of all replicas. It is *shown* while it takes the place of this rank's replica in the module.
* Weights are *written* if the user's code has changed them outside an optimizer step.
* *Fixed ranks* are one process group that trains from start to end, unlike the machines of a hosted run, which join and leave.
"""

from lightning_dopt.loops import relayed as relayed
from lightning_dopt.loops.fabric import FabricStrategy
from lightning_dopt.loops.hugging_face import attach_trainer
from lightning_dopt.loops.run import Run, attach

__all__ = ["FabricStrategy", "Run", "attach", "attach_trainer"]
