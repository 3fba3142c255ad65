"""A store that one machine serves on a single encrypted port, for machines that share no bucket. Imports no torch.

The **host** keeps the objects as files. A **client** finds it, recognizes it and is let in by the **invitation**.

The host's **index** has the keys and lengths of the objects, and the contents of small ones. Its **journal** gives each write and
deletion a **sequence number**, which counts within an **epoch**: one start of the host. Each client has a **feed**, a WebSocket
on which the host sends these changes, and keeps a **mirror** of the index with them. So waiting for an offer or a record takes no
request. Large objects travel in ranges over several connections, the **lanes**, and continue after a broken connection.

==========  ======================================================================================================
both sides  ``wire`` (the requests), ``frames`` (the feed), ``index``, ``ranges``, ``invitation``, ``pasted``
the host    ``server`` with its ``identity``. A request passes ``listener``, ``tls``, ``gate`` and ``handlers``.
            A write continues through ``uploads``, ``objects`` and ``journal`` to the ``feeds``.
its folder  ``needs`` (disk and traffic), ``repair`` (after a power cut), ``false_start``, ``rewind`` with ``locks``
a client    ``store`` answers from the ``mirror``, or else through ``transfers``, ``lanes``, ``link``, ``dialer`` and ``resolver``.
==========  ======================================================================================================
"""

__all__: list[str] = []
