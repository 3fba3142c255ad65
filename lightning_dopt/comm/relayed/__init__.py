"""``torch.distributed`` between the machines of ``dopt host`` and ``dopt join``.

Gloo believes that all ranks are on its machine, and listens on loopback. It publishes that address in the ``store``, which
replaces the addresses of other machines by ports of the launcher. :mod:`lightning_dopt_command.relay` carries them on.

* ``connection`` creates the default process group.
* ``progress`` ends waits after a time in which no bytes have moved.
* ``encoding`` is the format of all data that would otherwise be pickled.
* ``_private_gloo`` knows gloo's address record, and ``_private_torch`` changes how torch communicates.
"""

from lightning_dopt.comm.relayed._private_torch import forbid_pickles
from lightning_dopt.comm.relayed.connection import Machine, connect, is_active, is_first_on_machine, store, take_number

__all__ = ["Machine", "connect", "forbid_pickles", "is_active", "is_first_on_machine", "store", "take_number"]
