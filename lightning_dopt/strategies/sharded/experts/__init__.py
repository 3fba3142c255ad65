"""Mixtures of experts on several ranks: tokens travel to the experts, and experts can be placed by their affinity.

```text
rank r has            experts r E/n to (r + 1) E/n - 1 of every layer
a token x travels     once to each rank with any of its choices, with the weights w_e of its router
that rank returns     the sum of w_e expert_e(x) over its own experts
```

``"auto"`` as ``chunks`` times 1, 2, 4 and 8 on the first layer's real tokens and takes the fastest. ``strategy.experts.chunks``
is the choice, and checkpoints keep it. With ``between`` and ``node_size``, each node has all experts, and only the plan's
messages leave it.

The ledger counts ``experts/tokens``, ``experts/results``, and the same with ``/gradients``. With ``"auto"`` it also has
``experts/profile``: eight passes of one layer.

Your own experts
----------------

A module counts as a layer of experts if all of this holds:

* It has an integer ``num_experts``.
* All its parameters are stacked by expert along their first axis, and at least one of them has three axes.
* It has no buffers, and no submodules with weights.

Its ``forward`` takes tokens ``(N, width)``, their choices ``(N, k)`` and the weights of these ``(N, k)``, and returns the
weighted sums. On a rank it is called with that rank's experts and ``k = 1``; a layer is refused if that changes its result on
random weights, as a capacity limit does.

Placement
---------

``lightning_dopt.experts`` renumbers experts, so that a token's experts in consecutive layers tend to be on one rank (ExFlow).
The model computes the same function afterwards. It needs scipy, of the extra ``split``.

``max_load`` bounds the choices of the busiest rank, as a multiple of an even share. Without it, the busiest experts would all
go to one rank.

**Fewer crossings save no bytes here.** The paper leaves a token on the rank of its expert, which needs the context of all
sequences on every rank. This strategy sends each result back, so ``crossings`` is a forecast for such a system, which
``dopt recipes run llm/exflow`` simulates (the stored result ``overlap/exflow``). What placement changes here is the load
(measured in the stored result ``experts/placement``).

Sources: FSMoE (arXiv 2501.10714) and ExFlow (arXiv 2401.08383). FSMoE fits models of time, chooses a number of chunks for each
pass, and schedules two levels of links and the reduction of gradients; the strategy measures one number, and
``dopt recipes run llm/fsmoe`` simulates the whole schedule (the stored result ``overlap/fsmoe``). ExFlow solves one integer
program for all layers; here each layer has its own, in turn.
"""

from .placement import Routes, record_routes, reorder_experts

__all__ = ["Routes", "record_routes", "reorder_experts"]
