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

Broken and slow links
---------------------

No transfer is ended because it takes long. Only a lack of progress ends it.

* a connection breaks: Uploads and downloads above 64 KiB continue with the missing bytes. Smaller ones start again.
* a request moves no bytes for 15 s: The machine ends it, and continues on a new connection.
* the host gives no sign for 3 s: The machine counts it as away, and tries a new connection every second. This also covers a
  machine that has got a new address.
* the host restarts: It has every object that it has confirmed, since it flushes each to the disk first. Unfinished uploads
  start again.
* the link fails every few seconds: After three such interruptions, rounds grow until training continues through one. They may
  shrink ten minutes after the last that a machine has noticed.
* the name servers do not answer: The machine uses the address that it has last found, and asks again in the background.
* the host answers a request only with errors for 4 s, as with a full disk: The machine trains alone until the request succeeds.
* packets are lost: Both sides ask Linux for the congestion control BBR. Where that is refused, and behind a proxy, large
  objects travel on up to 16 connections in each direction.

Each open connection takes some of the host's memory, so a host without BBR needs more.

A run at a bucket does not use this port. There a download ends when no byte has arrived for 60 s, and starts again. The
bucket's client does not report the progress of an upload, so an upload gets 60 s and the time that it would take at 16 KiB/s.
If that is not enough, it starts again with twice the time, and later uploads of a similar size get more time too.

A client takes an HTTP proxy from ``HTTPS_PROXY=http://[USER:PASSWORD@]HOST:PORT``. The proxy sees neither the secret nor the
data. ``NO_PROXY`` also takes ranges such as ``10.0.0.0/8``, and loopback addresses never use the proxy. A proxy at ``https://``
is refused.
"""

__all__: list[str] = []
