"""Write the model of a checkpoint for other tools: ``transformers``, ``peft``, timm, or any that reads safetensors.

What an export needs
--------------------

``dopt export`` reads the checkpoints of every strategy, at a path or an fsspec address:

| checkpoint | needs | with a disk for each node |
|---|---|---|
| replicas, pipeline, elastic, zeroth-order, DDP, sharded in one file | the file | export on the node of rank 0 |
| ``RestartPoints`` | ``last.ckpt`` and the file of every replica, which are averaged | copy ``last.ckpt.replicas`` of the other nodes into that of the first |
| sharded, as a folder | all shards | copy the shards of the other nodes into the folder of the first |
| ``ZerothOrderStrategy(save="updates")`` | the weights that the run began with, on which all updates are replayed | export on the node of rank 0 |

To replay updates, ``llm/finetune`` loads the initial weights by the model's name. For other modules pass the run's
``config.yaml`` as ``--config``. A checksum verifies the initial weights.

Export a custom module
----------------------

``describe`` writes what the export needs for a model of ``transformers``, with or without ``peft``. ``prefix`` is that of its
keys in the ``state_dict``:

```python no-run
from lightning.pytorch import LightningModule

from lightning_dopt import export


class Classifier(LightningModule):
    def on_save_checkpoint(self, checkpoint):
        checkpoint[export.KEY] = export.describe(self.model, self.tokenizer, prefix="model.")


export.export_checkpoint("last.ckpt", "my_model")  # the command, from Python
```

A model with a class of configuration of your own is exported as the state dict of its module. The export of prompt tuning is
refused. An adapter on a quantized model is merged into that model's rounded weights, which are loaded again by its name.

For timm, write the entry yourself: ``kind`` (``"timm"``), ``prefix``, ``name``, ``num_classes``, ``in_chans``, ``label_names``,
``pretrained_cfg`` (with ``input_size``, ``mean`` and ``std``), and optionally ``model_args``.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.export.causal_lm import describe
from lightning_dopt.export.folder import export_checkpoint
from lightning_dopt.export.formats import KEY

__all__ = ["KEY", "describe", "export_checkpoint"]
