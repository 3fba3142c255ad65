"""All machines of a run at a glance, from their readings: for ``dopt status``, ``watch`` and ``report``. Imports no torch.

While a run trains, speed and waiting are means over the last minute. After its end they are means over the whole run. A dash,
or ``null`` in JSON, means that something is not measured.

| for each machine | key in ``machines`` | meaning |
|---|---|---|
| state | ``state`` | ``training``, ``finished``, ``stopped``, ``cut off``, ``hung``, or ``silent`` after four missing reports. A machine without a link looks silent until it is back. |
| samples/s | ``samples_per_second`` | The rows of its batches, on all its devices. Other loops report the count that weights their changes, which may be tokens. |
| share | ``share`` | Its part of all counted samples. |
| link | ``mbit`` | The speed that its messages have reached. The ``+`` says that the link may be faster, since small messages do not fill it. With fixed ranks, only ``slow_link`` with adaptive rounds and one device per machine measures it. |
| round trip | ``round_trip_seconds`` | The shortest recent request to the host, the bucket or rank 0. |
| waiting | ``waiting`` | The part of its time in which training waits for messages. In a hosted run or at a bucket, that includes applying them, but not the wait after the last step. |
| sent | ``sent_bytes`` | The bytes that have left it, without the headers of the network. The host counts what others have fetched while it trained. With fixed ranks, they are those of its first rank. |
| last heard | ``heard_seconds_ago`` | The age of its last report. At a bucket this relies on the machines' clocks. |
| the charts | ``train``, ``val`` | The mean loss of its steps between two reports, and its last metric with ``val`` and ``loss`` in the name. A plain loop reports no loss. |

For a hosted run or a bucket, the table of ``dopt status`` has four more columns. It leaves out columns that no machine has
measured.

| column | meaning |
|---|---|
| samples | The samples that the last 200 rounds have counted. ``--rounds`` changes that number; a host lists little more than 200. In a round, the whole model is sent once. |
| loss | The machine's training loss when it sent its last message. |
| late | The part of its messages that counted one round later, with half the weight. |
| missed | The part of its messages that were due and did not count. |

After the host has shut down, the folder of any other machine shows that machine's own last report.

The run itself has the keys ``state``, ``step``, ``last_step``, ``seconds``, ``seconds_left``, ``sync_every``, ``bits``,
``sent_bytes``, ``ddp_bytes``, ``speedup``, ``held_back_by``, ``val_accuracy``, ``is_own_copy``, ``events``, ``notes`` and
``self_check``. The bytes of DDP are those of a ring all-reduce of all gradients in every step, between the same machines.

Each machine reports about 500 bytes every 5 seconds, or every 30 seconds to a bucket. It does so in the background, whether a
page is open or not. Old reports are thinned out, so that 200 remain for each start of a machine.
"""  # noqa: E501  rows of tables cannot be broken

from lightning_dopt_command.overview import sources, terminal, wording
from lightning_dopt_command.overview.facts import Overview, overview_of

__all__ = ["Overview", "overview_of", "sources", "terminal", "wording"]
