"""The protocol of separate jobs that train one model and share only a store: a bucket, a folder, or the port of ``dopt host``.

Terms
-----

* A **site** is one job: ranks with fast links between them, which act as one replica. Messages for users call it a machine.
* The **anchors** are the shared model. Each site has a copy of them, and trains its **live** weights away from it.
* A **fragment** is a part of the model that is sent in one round. It is stored in **pieces**.
  A **period** is the number of steps in which all fragments are sent once, and an **interval** that between two rounds.
* An **offer** is a small object in which a site announces its change, with its samples and the record that it started from.
* The **record** of a round lists the offers that count, and their weights. The site that writes it is the **round leader**, which
  options and stored keys call the closer.
  The last record that a site has applied is its **head**.
* A **snapshot** holds the anchors and the state of the outer optimizer after one record.
* Weights are **written** if the user's code has overwritten them. They are sent as they are, and not as a change.

One round
---------

When a fragment is due, each site takes these steps. It can train on between the first and the last.

1. Copy the live weights of the fragment (``rounds.StoreRounds._send``).
2. Encode their change, upload its pieces, and then upload the offer (``sender.OfferSender.round``).
3. Wait for the record, or propose it (``closer.Closer.record``). The store lets only one site create it.
4. Download the pieces that it counts, or their means, and combine them (``results.Result.collect``).
5. Take the outer step, and merge the new anchors into the live weights (``rounds.StoreRounds._apply``).

Equal records give all sites equal anchors. No object is ever changed, and only speed depends on clocks and heartbeats.

A round may close when all expected sites have offered, a **grace** period after a quorum has, or else a round later.
Sites try to close it in an order that changes with the step. Each gives the one before it a **head start**, which is all that a
dead closer costs. A late offer can count in the next round of its fragment, with half the weight.

Among several sites, a record may name **averagers**: the best-connected sites, which store the mean of each piece for the others.
If they die, the others share that work.

With the default plan, rounds are **fitted**: the model has four fragments, and each record sets the step and the bits of the
next round to fit the link. A slow site then offers **ahead**, for all rounds that pass during its next step.

Under a launcher, each record has the run's **calendar**: the steps at which its epochs end, and whether it has ended.

A site joins from its own copy or a snapshot, and replays the records after it. A site that cannot reach the store takes rounds
**offline**, and **rejoins** with a record that averages its model with the run's.

Modules
-------

Start with ``site``, which a training loop calls, and then read ``modes`` and ``rounds``.

==================  ===========================================================================================
a site              ``site``, ``modes``, ``options``, ``member`` (its identity), ``steps``, ``live``, ``presence``
what a run has      ``features/`` (calendar, untrained tensors, variates and others)
earlier releases    ``stored`` (the door to the migrations)
joining             ``joining`` (checks, and a number), ``agreement`` (on the model), ``start``, ``shortcuts``
a round             ``rounds``, ``sender``, ``closer``, ``offers``, ``results``, ``history``, ``standing``
the round leader    ``closing`` (when, and with which weights), ``data_sets``, ``screening``, ``proposal``, ``fitting``
tensors             ``layout``, ``fragments``, ``anchors``, ``trees`` (as bytes), ``pretrained``, ``pooling``
a changing set      ``freezing``, ``added``, ``unmoved``; ``states`` for tensors without anchors
speed               ``pace``, ``heartbeats``, ``placement`` (of the state), ``forecast``
many sites          ``averaging``, ``remainders``, ``traffic`` (in closed form), ``capacity``
snapshots           ``snapshots``, ``snapshot_writer``, ``first_snapshot``, ``compact``, ``progress``
a machine's copy    ``own_copy``, ``keeping``
a silent store      ``patience``, ``alone`` (its own model), ``reunion`` (rejoining), ``returns``, ``differences``
``dopt export``     ``model``, ``stored_plan``
event loop          ``background``, ``tasks``
==================  ===========================================================================================

The protocol is written as coroutines, which run in a background thread, or on a virtual clock in tests. It knows no Lightning;
:mod:`lightning_dopt.strategies.machine` connects it with a training loop.

The stores and the format of the log need no torch, and are in :mod:`lightning_dopt_command.store`.
"""

__all__: list[str] = []
