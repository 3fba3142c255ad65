"""Learned messages between agents or sensors: to whom, when and what to send, with codecs and counted bytes.

Here the messages belong to the model: agents or sensors learn to whom, when and what to send. ``Messages`` is the layer in
which they exchange them. It takes one vector per sample and agent, encodes each with a compressor, and counts the bytes of the
links that are used.

```python
import torch

import lightning_dopt as dopt
from lightning_dopt.contrib.messages import Handshake, Messages

exchange = Messages(dopt.Int4(), Handshake(width=64, query=8, key=32, when=False))
features = torch.randn(16, 5, 64)  # samples, agents, width
inbox = exchange.eval()(features)
fused = inbox.messages.sum(2)  # for each agent, the weighted sum of what it has received

assert exchange.ledger.entries["messages"].bytes == 16 * 5 * 36  # one sender each, 36 bytes
```

``inbox.messages`` has the shape (samples, receivers, senders, width), and is already multiplied by ``inbox.weights``. An
agent's message to itself is exact and free. Gradients pass straight through the codec. For one-bit messages with ReSTE's
derivative, send the output of ``lightning_dopt.binary.reste`` through ``Sign()``.

Agents as an axis, or as ranks
------------------------------

In training, agents are an axis of the tensor. Ranks are data parallel, so the layer works under every strategy. In prediction
each rank may be one agent, with ``exchange(own, world=self.trainer.strategy.world)``, and only the chosen messages travel. All
ranks need the same samples in the same order. Both forms give the same outputs and the same total of bytes. Gradients do not
cross ranks, so training with ``world`` is refused.

The ``ledger`` counts ``messages``, the handshake's ``requests`` and ``scores``, and one bit of ``choices`` per sample and pair.
In training a handshake uses all links, so measure around an evaluation. Only ``FP16``, ``BF16``, and deterministic ``Int8``,
``Int4`` and ``Sign`` with blocks that fit the width encode a batch in one call. Error memories are refused, since consecutive
samples are unrelated.

Choose the senders
------------------

| ``choose`` | paper | an agent receives |
|---|---|---|
| ``None`` | | from all |
| ``FixedGraph(adjacency)`` | | from its neighbors |
| ``Handshake(width, when=False)`` | Who2com | for each sample, from the agent with the best score for its request |
| ``Handshake(width)`` | When2com | from those with a weight above 0.2; from none if its own score dominates |
| ``LearnedGraph(agents, neighbors)`` | CommFormer | from fixed senders, learned by the Gumbel top-k trick; ``adjacency()`` exports them |
| ``LearnedGraph(..., gate=width)`` | its temporal gate, in our form | the same, for the samples in which its gate opens |

A custom ``choose`` is a module that takes the features and an ``Agents``, and returns weights. ``Agents.swap`` sends small
values between the agents in both forms.

**Use** a handshake if the useful sender changes from sample to sample, and messages are much longer than requests. Use a
learned graph if it does not change. Train a gate only after the agents have learned to use their messages, and add a cost for
each link to the loss. A gate that closes too early never opens again.

``dopt recipes agents`` lists teams that exchange words, which need the extra ``agents``. ``cameras`` (LangCoop) downloads a
small vision-language model, and ``react`` (Gradientsys) a small language model. In the others scripts or digit classifiers are
the agents, unless ``--model`` names a model of ``transformers``; its answers are kept in ``runs/answers.jsonl``.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt.contrib.messages.agents import Agents
from lightning_dopt.contrib.messages.attention import MACTAS
from lightning_dopt.contrib.messages.choose import FixedGraph, Handshake, LearnedGraph
from lightning_dopt.contrib.messages.contrastive import contrastive_loss
from lightning_dopt.contrib.messages.module import Inbox, Messages

__all__ = ["MACTAS", "Agents", "FixedGraph", "Handshake", "Inbox", "LearnedGraph", "Messages", "contrastive_loss"]
