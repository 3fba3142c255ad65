"""Carries the connections of fixed ranks through the one port of a host. Imports no torch.

::

    rank -- loopback -- launcher == WebSocket == host == WebSocket == launcher -- loopback -- rank

An **attempt** is one start of the command on all machines. Connections and the ranks' key-value store last for one attempt.

At the host:

* ``switchboard`` has a WebSocket to each launcher, checks names, and passes frames on.
* ``roster`` numbers the machines, and begins the attempts.

In each launcher:

* ``uplink`` keeps the WebSocket open; ``messages`` has what travels on it.
* ``channels`` delivers frames once and in order, through any number of resets.
* ``streams`` connects local sockets with those of other machines, and ``key_values`` is the ranks' store.

In each rank, ``client`` asks the launcher. ``layout`` names the files and objects of such a run.
"""
