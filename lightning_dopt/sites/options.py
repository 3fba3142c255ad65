"""The options of a site."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, get_args

from lightning_dopt._utils.checks import check_choice, check_flag, check_float, check_int
from lightning_dopt.engine.placement import Offload, check_offload
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import weights
from lightning_dopt_command.store.log import NAME, SECRET
from lightning_dopt_command.store.weights import Weight

Averaging = Literal["auto", "all", "pieces"]
OWNER = "SiteStrategy"


@dataclass(frozen=True)
class SiteOptions:
    """How a site takes part in a run; see :class:`~lightning_dopt.SiteStrategy`.

    Raises:
        ValueError: an option is out of range.
    """

    name: str
    min_sites: int = 1
    quorum: float = 0.5
    grace: float | None = None
    shares: int | None = None
    closer: str | None = None
    averaging: Averaging = "auto"
    pace: bool = True
    timeout: float = 1800.0
    secret: str | None = field(default=None, repr=False)
    folder: Path | None = None
    """The machine's folder under ``dopt host`` and ``dopt join``. The site keeps a copy of the model there."""
    weight: Weight = None
    offload: Offload = "auto"

    @property
    def has_launcher(self) -> bool:
        """Whether epochs and the end belong to the run. Without a launcher, each site has its own."""
        return self.folder is not None

    @property
    def store_decides(self) -> bool:
        """Whether the store can decide between the objects of two sites. That of a named closer cannot."""
        return self.closer is None

    def __post_init__(self) -> None:
        _check_name("name", self.name)
        if self.closer is not None:
            _check_name("closer", self.closer)
        if self.secret == "":
            raise RefusalError(
                f"{SECRET} is empty: set it to the secret of the run, or unset it for a run that is not sealed"
            )
        check_int(OWNER, "min_sites", self.min_sites, 1)
        check_float(OWNER, "quorum", self.quorum, 0.0, 1.0, open_low=True)
        if self.grace is not None:
            check_float(OWNER, "grace", self.grace, 0.0)
        if self.shares is not None:
            check_int(OWNER, "shares", self.shares, 1)
        check_choice(OWNER, "averaging", self.averaging, get_args(Averaging))
        check_flag(OWNER, "pace", self.pace)
        check_offload(OWNER, self.offload)
        object.__setattr__(self, "weight", weights.parse(self.weight, f"{OWNER}: weight="))
        if self.closer is not None and self.averaging == "pieces":
            raise RefusalError(
                f"{OWNER}(closer={self.closer!r}, averaging='pieces'): machines race for pieces; use 'all'"
            )
        if self.closer is not None and self.shares is not None and not self.name.isdecimal():
            raise RefusalError(
                f"{OWNER}(closer={self.closer!r}, shares={self.shares}, name={self.name!r}): machines cannot claim shares on this "
                f"store; name them '0' to '{self.shares - 1}'"
            )


def _check_name(option: str, value: object) -> None:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise RefusalError(f"{OWNER}({option}={value!r}): must be 1 to 80 letters, digits, '.', '_' or '-'")
