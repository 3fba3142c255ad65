"""The objects of a run, and their keys. No object is ever changed, except that a migration replaces ``run.json``.

::

    run.json                      format, salt, and the manifest: the plan, and options that all sites share
    model.json                    shapes, pieces, digests of the frozen weights, shared facts, the first step
    scripts/<count>               the description of a changed script, in place of that in model.json
    sites/<number>                the name that has claimed this number
    names/<name>                  its number, for a site that returns
    data/<step>/<site>/<piece>    a piece of a site's change
    data/<step>/returns/...       the sum of the models that return with a record, if it orders one
    offers/<step>/<site>          written after the pieces; <site>.left is a goodbye
    rounds/<step>                 the record: which offers count, with which weights; never deleted
    means/<step>/<piece>          the mean of a piece, if the record orders means
    parts/<step>/<site>/...       anchors and outer optimizer states
    snapshots/<step>/<site>       their index, written after the parts
    constants/, constant-parts/   what an exported model needs besides the anchors
    states/<step>/<site>, state-parts/<step>/<site>/...
                                  frozen weights and buffers that have changed, and averages of callbacks
    added/<fragments>/<site>, added-parts/<fragments>/<site>/...
                                  the first anchors of weights that were unfrozen when the run had so many fragments
    alone/<step>/<site>, alone-parts/<step>/<site>/...
                                  the model of a site that has trained alone, for the round in which it returns
    founder                       the name of the only site that may bring the first model; `dopt host` writes it
    machines                      the number of machines that start together; `dopt host --machines` writes it
    ready/<step>/<number>         a machine that is ready to begin or to continue the run, with the length of its data
    calendars/<step>              the calendar with which they begin
    epochs/<step>/<number>        the length of a machine's data, at step 0 and whenever a script loads new ones
    epochs/<step>/calendar        the epoch that follows from these
    checks/<number>/<start>-<count>   what a machine has observed of its data and its model, which the others compare
    batches/<label>/<site>        a hash of the first batches of a plain loop, which machines compare
    alive/<site>.<...>            a heartbeat, which the site's next one replaces
    ended/<site>                  it has finished, so ``min_sites`` does not wait for it
    readings/<site>/<count>       speed, losses and bytes of a site, only for ``dopt status`` and ``dopt watch``
    stop/<random>                 written by ``dopt stop``

``<site>`` is the site's number and a random part for each start.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store.calendar import Calendar, LoopReport
from lightning_dopt_command.store.calendar import number_of as number_of
from lightning_dopt_command.store.client import Checksum, Client, DamagedError, Seal

FORMAT = 8
RUN, MODEL, STOP, CONSTANTS, LEFT = "run.json", "model.json", "stop", "constants", ".left"
ALIVE, ENDED, FOUNDER = "alive", "ended", "founder"
ALONE, ALONE_PARTS = "alone", "alone-parts"
READY, MACHINES, CALENDARS = "ready", "machines", "calendars"
EPOCHS, CHECKS, SCRIPTS = "epochs", "checks", "scripts"
ADDED, ADDED_PARTS = "added", "added-parts"
STATES, STATE_PARTS = "states", "state-parts"
CONSTANT_PARTS = "constant-parts"
SECRET = "DOPT_SECRET"
NUMBER_LIMIT = 1e100
"""The counts, times and norms in an offer are smaller than this."""
LONGEST_NOTES = 4096
"""Bytes of the notes in an offer. Records repeat them, and are never deleted."""
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")
SITE = re.compile(r"\d{1,10}-[0-9a-f]{8}")


class ForkError(RuntimeError):
    """Sites have read different records for one round."""

    def __init__(self, url: str, step: int) -> None:
        super().__init__(
            f"{url} has two histories at step {step}: it let two machines create one object, or the run was replaced; "
            "start a new run, with closer=NAME on such a store"
        )


def at(kind: str, step: int, *more: object) -> str:
    """Return the key or folder of a kind of objects at a step. Keys sort like their steps."""
    return "/".join([kind, f"{step:010}", *map(str, more)])


def step_of(name: str) -> int | None:
    """Return the step with which a listed name begins; ``None`` for files of others, such as conflict copies."""
    first = name.partition("/")[0]
    if len(first) == 10 and first.isdecimal():
        return int(first)
    return None


def to_json(value: Any) -> bytes:
    """Encode plain data."""
    return json.dumps(value, separators=(",", ":"), allow_nan=False).encode()


class OfferKey(NamedTuple):
    """Identifies an offer. A record may list two of one site: one on time, and one late."""

    site: str
    step: int


class Term(NamedTuple):
    """A multiple of the difference that a site has stored after training alone."""

    site: str
    model: int
    factor: float


@dataclass(frozen=True)
class Offer:
    """A site's contribution to a round. A record repeats it, with a weight or with the reason why it is left out."""

    site: str
    name: str
    step: int
    """Optimizer step of the round."""
    reached: int = 0
    """The site's own step: less than ``step`` if its training has ended within the round, and more if it returns from ahead."""
    samples: float = 0.0
    """Since the last round of these tensors; 0 means that the offer has no pieces."""
    steps: int = 0
    norm: float = 0.0
    """Norm of the decoded change of the parameters."""
    loss: float | None = None
    step_seconds: float = 0.0
    upload: float = 0.0
    """Upload speed of the site, in bytes per second."""
    dropped: float = 0.0
    """Samples of this start that no record has counted."""
    done: bool = False
    """Whether it is the site's last offer."""
    written: bool = False
    """Whether the user's code has overwritten the weights. The pieces then hold them as they are, not their change."""
    newcomer: bool = False
    """Whether the weights were written in the site's first step after joining, as by an initialization from data."""
    adds: bool = False
    """Whether the site has uploaded the anchors of weights that it has unfrozen."""
    still: tuple[int, ...] = ()
    """The positions, among the tensors of the round, of those that are frozen and have not changed."""
    parent: str = ""
    """Hash of the record that the change builds on."""
    fingerprint: tuple[float, ...] = ()
    """Some values of the anchors before the round."""
    problem: str = ""
    """Reason why the record leaves this offer out."""
    weight: float = 0.0
    stretch: float = 1.0
    """Factor on the change of the parameters, for a site that has taken fewer steps than others."""
    signs: bool = False
    """Whether the pieces have one bit for each value, in a run with rounds that fit the link."""
    masked: bool = False
    """Whether the site rules out signs: it has masked gradients, or sparse changes."""
    unmoved: str = ""
    """The ranges of the pieces that count as zero; see :mod:`.unmoved`."""
    variates: int | None = None
    """The step of the last update of the site's control variates for these tensors; ``None`` until they are switched on."""
    reports: bool = False
    """Whether the site has uploaded the sizes of its gradients, for the control variates."""
    latency: float = 0.0
    """Seconds of the site's last round that fewer bits would not shorten; 0 before its first."""
    transfer: float = 0.0
    """Seconds for which the pieces of that round were on the link, per bit of a value."""
    encoding: float = 0.0
    """Seconds for which the site has computed for that round."""
    returns: bool = False
    """Whether the site comes back from training alone. Such an offer has no pieces."""
    share: float = 0.0
    """The weight of the returning site's model in the average with the run's; 0 if it brings none."""
    model: int = 0
    """The step in the key of that model."""
    samples_alone: float = 0.0
    """The samples that this model has seen, and the run's has not."""
    difference: bool = False
    """Whether that model is stored as its difference from the run's."""
    corrections: tuple[Term, ...] = ()
    """The differences of other sites that are added with it."""
    scale: float = 0.0
    """Norm of the anchors of the parameters."""
    buffers: float = 0.0
    """The factor by which the norm of the buffers has grown."""
    rate: float = 0.0
    """The site's learning rates as a share of the configured ones; 0 if that is not known."""
    excess: float = 0.0
    """How many times the usual size the change has, if the record leaves it out for that. Its site then resets itself."""
    progress: LoopReport | None = None
    """The report of a machine under a launcher. A record has its calendar instead."""
    data: str = ""
    """A name of the site's training data; see :mod:`lightning_dopt.sites.data_sets`."""
    ranks: int = 1
    data_weight: float = 0.0
    """The weight that the user has given those data; 0 if none."""
    notes: dict[str, Any] | None = field(default=None, hash=False)
    """The values of features by their names. A new feature adds no field."""

    @cached_property
    def number(self) -> int:
        """The site's number."""
        return number_of(self.site)

    @property
    def key(self) -> OfferKey:
        """The site and the step."""
        return OfferKey(self.site, self.step)

    def plain(self) -> dict[str, Any]:
        """Return the fields that differ from their defaults."""
        values = {f.name: getattr(self, f.name) for f in fields(self) if getattr(self, f.name) != f.default}
        if self.progress is not None:
            values["progress"] = self.progress.plain()
        return values

    @classmethod
    def parse(cls, content: bytes, site: str, step: int) -> Offer:
        """Read an offer, which a faulty site may have written.

        Raises:
            DamagedError: the content is no offer, or not that of this site and step.
        """
        try:
            given = json.loads(content)
            if "progress" in given:
                given["progress"] = LoopReport(**given["progress"])
            given["still"] = tuple(given.get("still", ()))
            given["corrections"] = tuple(Term(*term) for term in given.get("corrections", ()))
            # Only the closer judges offers, and gives weights.
            given["excess"] = 0.0
            offer = cls(**{**given, "fingerprint": tuple(given.get("fingerprint", ())), "weight": 0.0, "stretch": 1.0})
            valid = offer.key == (site, step) and offer._has_valid_types() and offer._has_valid_values()
        except (ValueError, TypeError, AttributeError, OverflowError, RecursionError):
            valid = False
        if not valid:
            raise DamagedError(f"{at('offers', step, site)} is not a valid offer")
        return offer

    def _has_valid_types(self) -> bool:
        counts = (*self.still, *(term.model for term in self.corrections))
        simple = [each for each in fields(self) if each.type in ("int", "bool", "str")]
        return (
            all(type(getattr(self, each.name)).__name__ == each.type for each in simple)
            and all(type(count) is int for count in counts)
            and (self.notes is None or (type(self.notes) is dict and len(to_json(self.notes)) <= LONGEST_NOTES))
            and (self.variates is None or type(self.variates) is int)
            and (self.progress is None or self.progress.is_valid())
        )

    def _has_valid_values(self) -> bool:
        counts = (self.reached, self.steps, self.model, self.samples, self.dropped, self.samples_alone)
        measures = (self.norm, self.step_seconds, self.upload, self.latency, self.transfer, self.encoding)
        in_range = (
            all(0 <= number < NUMBER_LIMIT for number in (*counts, *measures, self.scale, self.buffers, self.rate))
            and all(SITE.fullmatch(term.site) and abs(term.factor) <= 1 for term in self.corrections)
            and 0 <= self.share <= 1
            and 0 <= self.data_weight < NUMBER_LIMIT
            and 0 < self.ranks < NUMBER_LIMIT
            and all(map(math.isfinite, self.fingerprint))
            and (self.loss is None or math.isfinite(self.loss))
        )
        if not in_range or not NAME.fullmatch(self.name) or self.problem not in ("", NOT_FINITE, OUTSIZED):
            return False
        if self.returns:
            return not self.samples
        # Only a returning site may be ahead of the round, or bring a model.
        return self.reached <= self.step and not self.share


# The problems for which an offer is left out. Records store these texts.
DAMAGED, NOT_FINITE, OUTSIZED = "damaged", "not finite", "outsized"
OTHER_HISTORY, SAME_NAME = "built on another history", "second offer of its name"
WRITTEN_ALONE = "its weights were overwritten, and those of most sites were not"
REPLACED = "most sites have overwritten their weights"


def problem_in_words(problem: str) -> str:
    """Return a stored problem as messages say it."""
    return problem.replace("sites", "machines")


@dataclass(frozen=True)
class Setting:
    """The next round of a run with rounds that fit the link, as the closer of the last one has chosen it."""

    step: int
    slot: int
    """Which quarter of the model is sent."""
    interval: int
    """Steps from one quarter to the next. It is stored as ``turn``."""
    overlap: int
    """Steps from the send to the apply."""
    bits: int
    earlier: list[int]
    """For each quarter, the step of its last round."""
    ladder: dict[str, Any]
    """The state of the :class:`~lightning_dopt.sync.ladder.Ladder`."""
    stretched: int = 0
    """Steps for which a site has been behind the run. Rounds are longer than the ladder's meanwhile."""
    lonely: int = 0
    """Steps since a round has counted two sites, in the run of a large model."""

    def plain(self) -> dict[str, Any]:
        """Return the fields under their stored keys."""
        values = _renamed(asdict(self), {"interval": "turn"})
        if not self.lonely:
            del values["lonely"]
        return values

    @classmethod
    def from_plain(cls, stored: dict[str, Any]) -> Setting:
        """Invert :meth:`plain`."""
        return cls(**_renamed(stored, {"turn": "interval"}))


def _renamed(values: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    return {names.get(name, name): value for name, value in values.items()}


@dataclass(frozen=True)
class Usual:
    """The history against which changes are judged; see :mod:`lightning_dopt.sites.screening`."""

    size: float = 0.0
    """The largest change so far, for one weight and one step."""
    rate: float = 0.0
    """:attr:`Offer.rate` at its last jump."""
    rounds: int = 0
    """Rounds with a change since then."""
    machines: list[int] = field(default_factory=list)
    """The numbers of up to two sites that have been counted."""
    doubts: int = 0
    """Rounds in a row in which all changes were too large."""
    suspects: list[int] = field(default_factory=list)
    """The numbers of the sites that have been reset, the latest last. Their moving averages have seen the bad weights."""


@dataclass(frozen=True)
class Record:
    """The decision of a round. The first record of a run has no offers, and names the snapshot that it starts from."""

    step: int
    parent: str = ""
    offers: tuple[Offer, ...] = ()
    """In the order in which they are added."""
    reached: int = 0
    """The step up to which sites have trained."""
    step_seconds: float = 0.0
    """Seconds per step of the fastest site, which sets the pace."""
    fingerprint: tuple[float, ...] = ()
    means: bool = False
    """Whether sites read means of pieces instead of all offers."""
    averagers: tuple[int, ...] = ()
    """The numbers of the sites that compute these means; none if all counted sites share that work."""
    snapshot: str = ""
    """The site that writes a snapshot after this round, if one is due."""
    tail_rounds: int = 0
    """Rounds since a snapshot was ordered."""
    tail_bytes: int = 0
    """Bytes to download in order to replay the rounds since the last snapshot."""
    last: bool = False
    """Whether all its sites have ended. One with a higher limit may continue the run."""
    stopped: bool = False
    """Whether ``dopt stop`` has ended the run."""
    time: float = 0.0
    """The closer's wall clock, only for ``dopt status``."""
    setting: Setting | None = None
    """``None`` if the plan fixes the rounds, and in the first record."""
    samples: float = 0.0
    """The samples that the model has seen, at all sites together."""
    replicas: int = 1
    """See :meth:`~lightning_dopt.outer.Outer.begin_step`."""
    without_momentum: tuple[str, ...] = ()
    """See :meth:`~lightning_dopt.outer.Outer.without_momentum`. An export replays the records, and has no module to ask."""
    added: str = ""
    """The site with the unfrozen weights that become new fragments after this round."""
    still: tuple[int, ...] = ()
    """See :attr:`Offer.still`. The outer step does not move these tensors."""
    returned: str = ""
    """The site that returns from training alone in this round. Its model is averaged with the run's after the outer step."""
    also_returned: tuple[str, ...] = ()
    sums_returns: bool = False
    """Whether sites read the sum of the returning models instead of each."""
    calendar: Calendar | None = None
    """``None`` in the first record, and in runs without a launcher."""
    usual: Usual | None = None
    """``None`` in the first record."""
    total_bytes: int = 0
    """Bytes to download in order to replay all rounds up to this one."""
    compact: bool = False
    """Whether all sites round their anchors after this round, so that its snapshot is small."""
    exact: tuple[str, ...] = ()
    """The tensors that are not rounded, since they are frozen or pretrained."""
    served: tuple[int, ...] = ()
    """The numbers of the sites that still ask for a fresh snapshot, although one has been ordered."""
    last_returns: tuple[tuple[int, int], ...] = ()
    """The numbers of the sites that have returned from training alone, each with the step up to which the run has that work."""
    hashes: tuple[str, ...] = ()
    """In the first record of a large model, the hashes of the anchors. A site with the same needs no snapshot."""
    is_of_earlier_release: bool = False
    """Whether it has an earlier format. Only :mod:`lightning_dopt.sites.stored` asks."""
    digest: str = field(default="", compare=False)
    """Hash of the stored record, which the next one names as its parent."""

    @property
    def is_tail(self) -> bool:
        """Whether training has ended before this round. It takes the plain mean: no later step would undo an overshoot."""
        return self.reached < self.step

    @property
    def ends_run(self) -> bool:
        """Whether the run has reached its own end with this round, also for machines that have missed it."""
        return self.last and self.calendar is not None and bool(self.calendar.ended)

    def last_step(self, planned: int | None) -> int | None:
        """Return the step at which the run will end, given the one that its first machine had ``planned``."""
        if self.calendar is None:
            return planned
        if self.ends_run:
            return self.reached
        step = self.calendar.last_step()
        return int(step) if math.isfinite(step) else None

    @property
    def has_variates(self) -> bool:
        """Whether several sites have trained with control variates."""
        return len({offer.number for offer in self.counted if offer.variates is not None}) > 1

    @property
    def is_written(self) -> bool:
        """Whether the round counts written weights. Their mean replaces the anchors, and the outer optimizer starts again."""
        return any(offer.written for offer in self.counted)

    @cached_property
    def counted(self) -> list[Offer]:
        """The offers with a weight."""
        return [offer for offer in self.offers if offer.weight]

    @cached_property
    def on_time(self) -> dict[str, Offer]:
        """The offers for this round itself, by site."""
        return {offer.site: offer for offer in self.offers if offer.step == self.step}

    @property
    def returns(self) -> dict[str, Offer]:
        """The offers with which sites have returned from training alone, by site."""
        return {site: self.on_time[site] for site in (self.returned, *self.also_returned) if site}

    @property
    def merged(self) -> list[Offer]:
        """Those of :attr:`returns` that bring a model."""
        return [offer for offer in self.returns.values() if offer.share]

    def encode(self) -> bytes:
        """Return the content of the record's object in the store."""
        values = {f.name: getattr(self, f.name) for f in fields(self) if f.compare}
        if not values.pop("is_of_earlier_release"):
            values[_MARK] = FORMAT
        for f in fields(self):
            if f.name in _OPTIONAL_FIELDS and values[f.name] == f.default:
                del values[f.name]
        if self.setting is not None:
            values["setting"] = self.setting.plain()
        if self.calendar is not None:
            values["calendar"] = self.calendar.plain()
        if self.usual is not None:
            values["usual"] = vars(self.usual)
        return to_json({**values, "offers": [offer.plain() for offer in self.offers]})


_OPTIONAL_FIELDS = (
    *("setting", "samples", "replicas", "without_momentum", "returned", "also_returned", "sums_returns", "calendar"),
    *("added", "still", "usual", "total_bytes", "compact", "exact", "served", "last_returns", "hashes", "averagers"),
)
"""Left out of a record while they have their defaults, since records are never deleted."""
_MARK = "update_lightning_dopt"
"""The key of a record's format. A running site of a release before format 8 fails on it, with an error that shows this name."""


@lru_cache(maxsize=2)  # simulated sites share a process
def parse_record(content: bytes) -> Record:
    """Read a record.

    Raises:
        ValueError: it is of a newer release.
    """
    given = json.loads(content)
    version = given.pop(_MARK, 0)
    if version > FORMAT:
        raise RefusalError(
            f"another machine has continued the run in format {version}; update this machine's lightning_dopt"
        )
    given["is_of_earlier_release"] = version < FORMAT
    given["offers"] = tuple(Offer(**offer) for offer in given["offers"])
    for name in ("fingerprint", "still", "without_momentum", "exact", "served", "hashes", "averagers", "also_returned"):
        given[name] = tuple(given.get(name, ()))
    given["last_returns"] = tuple(map(tuple, given.get("last_returns", ())))
    if "usual" in given:
        given["usual"] = Usual(**given["usual"])
    if "setting" in given:
        given["setting"] = Setting.from_plain(given["setting"])
    if "calendar" in given:
        given["calendar"] = Calendar.from_plain(given["calendar"])
    return Record(**given, digest=hashlib.sha256(content).hexdigest())


async def read_record(client: Client, step: int, expected: bool = False) -> Record | None:
    """Return the record of a round; ``None`` while it is open. ``expected``: see :meth:`Client.read_expected`."""
    content = await client.read_whole(at("rounds", step), expected)
    if content is None:
        return None
    return parse_record(content)


def steps_in(names: Iterable[str]) -> list[int]:
    """Return the distinct steps of listed names, in order."""
    return sorted({step for step in map(step_of, names) if step is not None})


async def steps_after(client: Client, step: int) -> list[int]:
    """List the steps of the records after a step."""
    return [found for found in steps_in(await client.names("rounds", after=f"{step:010}")) if found > step]


def run_object(manifest: dict[str, Any], secret: str | None, salt: bytes) -> bytes:
    """Return the content of ``run.json``. With a secret only format and salt can be read without it."""
    if secret is None:
        return to_json({"format": FORMAT, "manifest": manifest})
    sealed = Seal(secret, salt).wrap(RUN, to_json(manifest))
    return to_json({"format": FORMAT, "salt": salt.hex(), "sealed": base64.b64encode(sealed).decode()})


async def open_run(client: Client, secret: str | None) -> dict[str, Any] | None:
    """Return the manifest of a run with its ``format``, and let the client use its seal; ``None`` if the store has no run.

    Raises:
        ValueError: the secret is wrong, missing or not expected, or the run is of a newer release.
    """
    client.envelope = Checksum()
    url = client.store.url
    content = await client.read_whole(RUN)
    if content is None:
        return None
    run = json.loads(content)
    if run["format"] not in range(1, FORMAT + 1):
        raise RefusalError(
            f"{url}: the run has format {run['format']}, this release reads up to {FORMAT}; update lightning_dopt"
        )
    if "sealed" not in run:
        if secret is not None:
            raise RefusalError(f"{url}: {SECRET} is set, but the run is not sealed; unset it, or start a new run")
        return dict(run["manifest"], format=run["format"])
    if secret is None:
        raise RefusalError(f"{url}: the run is sealed; set {SECRET} to its secret")
    seal = Seal(secret, bytes.fromhex(run["salt"]))
    manifest = seal.unwrap(RUN, base64.b64decode(run["sealed"]))
    if manifest is None:
        raise RefusalError(f"{url}: {SECRET} is not the secret of this run")
    client.envelope = seal
    return dict(json.loads(manifest), format=run["format"])
