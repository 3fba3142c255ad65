"""The earlier path of ``data_sharing`` and ``errors``. It is a file because the short name ``recipes.sites`` needs one."""

from ._common.data_sharing import PAD, Shares, can_compare, gather, leave_process_group, on_every_rank
from ._common.data_sharing import has_unseen_replicas as has_unseen_sites
from ._common.errors import InputError

__all__ = [
    "PAD",
    "InputError",
    "Shares",
    "can_compare",
    "gather",
    "has_unseen_sites",
    "leave_process_group",
    "on_every_rank",
]
