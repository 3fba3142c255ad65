"""All machines of a run at a glance, from their readings: for ``dopt status``, ``watch`` and ``report``. Imports no torch."""

from . import sources, wording
from .facts import Overview, overview_of

__all__ = ["Overview", "overview_of", "sources", "wording"]
