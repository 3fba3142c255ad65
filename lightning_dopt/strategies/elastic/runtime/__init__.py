"""Elastic training: workers may fail, leave and join while the others continue. Needs ``torchft``.

| a rank | the other ranks | that rank |
|---|---|---|
| dies between rounds | wait ``--dead-after`` seconds (5), then average without it | restarts and joins |
| dies during an exchange | drop the round. ``on_missed_round="keep"`` counts their changes in the next round; ``"restore"`` returns to the anchor | restarts and joins |
| joins | average once more without it | receives anchors, optimizers, schedules and data position. ``joiner_optimizer="fresh"`` omits the inner optimizer's state |
| is late | wait ``--wait`` seconds, then continue | receives the anchors in the next round |
| is cut off | average without it | says so, and continues when the lighthouse answers again. If it then finds no round within 30 seconds, it exits, restarts and joins |
| leaves (SIGTERM, end of ``fit``) | average without it | ends normally |

Without Lightning, use ``ElasticEngine`` and ``ElasticRounds`` of ``lightning_dopt.elastic``, with ``ElasticWorld`` of
``lightning_dopt.strategies.elastic.runtime.world``.
"""  # noqa: E501  rows of tables cannot be broken

from .rounds import ElasticEngine, ElasticRounds, Missed

__all__ = ["ElasticEngine", "ElasticRounds", "Missed"]
