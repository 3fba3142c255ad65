"""Separate jobs that train one model, and share only a store: a bucket, a folder, or the port of ``dopt host``.

``runtime`` has the protocol, without Lightning; ``runtime.site`` is the place to start reading.

A **site** is one job. It trains alone for a round, and takes these steps for each fragment of the model that is due:

1. Upload its change in pieces, and then its **offer**: a small object with its samples and the record that it started from.
2. Wait for the round's **record**, which lists the offers that count, and their weights. Only one record can be created.
3. Download the counted pieces, or their means, and take the outer step. Equal records give all sites equal anchors.

The **closer** is the site that writes the record. A round may close when all expected sites have offered, a **grace** period
after a quorum has, or a round later. Sites try in an order that changes with the step, each one **turn** after the one before,
so a dead closer costs one turn. A late offer can count in the next round of its fragment, with half the weight.

With the default plan, each record also sets the length and the bits of the next round (``runtime.fitting``). A slow site makes
its offers ahead, for all rounds that pass during its next step. A site that cannot reach the store takes rounds by itself
(``runtime.alone``), and a later record averages its model with the run's (``runtime.reunion``).

No object is ever changed, and only speed depends on clocks and heartbeats. A site joins from the newest **snapshot** of the
anchors, and replays the records after it. ``runtime.log`` lists the keys of all objects.
"""

from lightning_dopt.strategies.sites.strategy import ShardedSiteStrategy, SiteStrategy

__all__ = ["ShardedSiteStrategy", "SiteStrategy"]
