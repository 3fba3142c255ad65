"""Judge a run from the observations of its machines. No communication."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import mean

from lightning_dopt.sites.features.outcome.observations import (
    OF_THE_RUN,
    SHARED_SAMPLES,
    Observations,
    Report,
    Split,
)

LEAST_COVERAGE = 0.85
"""Machines that draw their samples independently reach 0.75 at most. Shares that follow their speeds miss a few percent."""
MANY_EPOCHS = 10
LEAK, FEWEST_LEAKED = 0.05, 3
"""The share and the number of another machine's validation samples from which training on them is reported."""
STALLED, LEARNED = 2 / 3, 1 / 3
"""Shares of a machine's first loss: its data were not learned if it ends above the one, and were if it ends below the other."""
LOCKSTEP = "`dopt host --machines N --lockstep` gives a script the ranks of DDP"
SAME_SPLIT = "give all machines the same validation data, or let them split equally ordered data with one seed"
"""Advice for scripts and recipes alike."""
_NAMED = 3


@dataclass
class Verdict:
    """The figures of the self-check. ``None`` means that something could not be compared."""

    coverage: float | None = None
    """The mean share of this machine's data that an epoch has read, on all machines together."""
    same_batches: int | None = None
    """The number of machines that train on this one's batches."""
    leaked: float | None = None
    """The largest share of another machine's validation samples that this one trains on."""
    learning_rate: float | None = None
    """See :attr:`Observations.learning_rate`."""
    unequal: int | None = None
    """The number of entries of the last ``state_dict`` that differ on another machine."""
    findings: dict[str, str] = field(default_factory=dict)
    """Warnings, by their kind."""
    dropped: int = 0
    """The changes of all machines that the model lacks."""
    skipped: int = 0
    has_validated: bool = False

    def in_words(self) -> str:
        """Return the closing line of a run."""
        parts = []
        if self.coverage is not None:
            parts.append(f"an epoch covered {self.coverage:.0%} of the data")
        if self.same_batches is not None:
            parts.append("machines repeated each other's batches" if self.same_batches else "the batches differed")
        if self.leaked is not None:
            parts.append(f"{self.leaked:.0%} of the others' validation samples were recognized in training")
        if self.learning_rate is not None:
            parts.append(f"the learning rate ended at {self.learning_rate:.0%} of its peak")
        if self.skipped:
            parts.append(f"this machine skipped {self.skipped} steps")
        if self.unequal is not None:
            parts.append(
                f"the state_dict differs in {self.unequal} entries" if self.unequal else "the state_dict is equal"
            )
        figures = {"coverage": self.coverage, "batches": self.same_batches, "state": self.unequal}
        if self.has_validated:
            figures["validation"] = self.leaked
        if unseen := [kind for kind, figure in figures.items() if figure is None]:
            parts.append(f"not checked: {', '.join(unseen)}")
        return f"self-check {self._result()}: {'; '.join(parts)}"

    def _result(self) -> str:
        if self.findings:
            return f"warned of {', '.join(sorted(self.findings))}"
        return f"saw {self.dropped} dropped changes" if self.dropped else "passed"


class Judge:
    """Keeps the verdict of one machine up to date.

    Args:
        number: The number of the machine.
        is_lockstep: Whether the machines are fixed ranks, which need other advice.
    """

    def __init__(self, number: int, is_lockstep: bool = False) -> None:
        self._is_lockstep = is_lockstep
        self.verdict = Verdict()
        self._number = number
        self._coverage: dict[int, float] = {}
        """By epoch. Reports have only their last epochs."""
        self.leaked: frozenset[int] = frozenset()
        """See :attr:`Report.leaked`."""

    def judge(self, own: Observations, others: Mapping[int, Report]) -> None:
        """Take the newest observations of this machine, and the reports of the others by their numbers."""
        self.verdict.learning_rate = own.learning_rate
        self.verdict.skipped = own.skipped
        self.verdict.has_validated = own.has_validated
        self.verdict.dropped = sum(report.dropped for report in (own.report, *others.values()))
        self._judge_epochs(own, others)
        self._judge_batches(own.report, others)
        for other in others.values():
            self._judge_data(own.report, other)
            self._judge_validation(own, other)
        self._judge_state(own.report, others)
        self._judge_losses([own.report, *others.values()])
        for report in (own.report, *others.values()):
            for kind, line in report.findings.items():
                self._find(kind, line)
        # The finding may be another machine's, or from before a restart.
        if "batches" in self.verdict.findings:
            self.verdict.same_batches = self.verdict.same_batches or 1

    def _find(self, kind: str, line: str) -> None:
        if self._is_lockstep and line.endswith(LOCKSTEP):
            line = line.rpartition("; ")[0].replace("strategy.site_number", "global_rank")
        self.verdict.findings.setdefault(kind, line)

    def _judge_epochs(self, own: Observations, others: Mapping[int, Report]) -> None:
        for epoch, part in own.epochs.items():
            numbers = part.readers - {self._number}
            parts = [others[number].read[epoch] for number in numbers & others.keys() if epoch in others[number].read]
            # A machine that has come, gone or restarted within the epoch cannot tell what it has read.
            if epoch not in self._coverage and len(parts) == len(numbers):
                self._coverage[epoch] = len(part.chosen & part.read.union(*parts)) / len(part.chosen)
        if not self._coverage:
            return
        coverage = self.verdict.coverage = mean(self._coverage.values())
        # Epochs are short while speeds are being measured or change, and later ones make up for that.
        have_ended = all(report.record for report in (own.report, *others.values()))
        is_complete = own.report.record and len(self._coverage) == len(own.epochs)
        if coverage < LEAST_COVERAGE and (len(self._coverage) >= MANY_EPOCHS or have_ended or is_complete):
            self._find(
                "coverage",
                f"an epoch reads only {coverage:.0%} of the training data of machine {own.report.name} on average; {LOCKSTEP}",
            )

    def _judge_batches(self, own: Report, others: Mapping[int, Report]) -> None:
        compared = [other for other in others.values() if other.first_samples]
        if not own.first_samples or not compared:
            return
        names = sorted(other.name for other in compared if other.first_samples == own.first_samples)
        self.verdict.same_batches = len(names)
        if names:
            self._find(
                "batches",
                f"machines {own.name} and {names[0]} train on the same batches, so one of them adds nothing; give each its own "
                f"part of the data, as by trainer.strategy.site_number; or {LOCKSTEP}",
            )

    def _judge_data(self, own: Report, other: Report) -> None:
        names = {own.training_name, other.training_name}
        if "" in names or len(names) == 1 or len(own.training & other.training) < 0.9 * SHARED_SAMPLES:
            return
        self._find(
            "data",
            f"machines {own.name} and {other.name} have the same samples, but in different orders or batches, so each reads "
            f"all of them in an epoch; sort the files, and give a sampler of your own one batch size; or {LOCKSTEP}",
        )

    def _judge_validation(self, own: Observations, other: Report) -> None:
        mine = own.report
        # After a restart a machine trains before it knows its own validation samples, which would all seem to be foreign.
        if not other.validation or not own.trained or (own.validates and not own.has_validated):
            return
        are_reloaded = own.splits and other.validated_in >= 0
        split = own.splits.get(other.validated_in) if are_reloaded else Split(mine.validation, own.trained)
        if split is None:
            return
        self.verdict.leaked = self.verdict.leaked or 0.0
        foreign = other.validation - split.validation
        if not foreign:
            return
        # Data with few possible values repeat by themselves.
        usual = len(split.validation & split.trained) / max(len(split.validation), 1)
        leaked = foreign & split.trained
        if _is_leak(leaked, foreign, usual):
            self.leaked |= leaked
            self.verdict.leaked = max(self.verdict.leaked, len(leaked) / len(other.validation))
            self._find("validation", leak_between(replace(mine, validation=split.validation, leaked=leaked), other))

    def _judge_losses(self, reports: Sequence[Report]) -> None:
        """Find data that the others have outvoted. With Adam a machine pulls no harder if its own loss is high."""
        known = [report for report in reports if report.first_loss > 0 and report.last_loss > 0]
        stalled = [report for report in known if report.last_loss > STALLED * report.first_loss]
        learned = [report for report in known if report.last_loss < LEARNED * report.first_loss]
        if not stalled or not learned:
            return
        worst = max(stalled, key=lambda report: report.last_loss)
        best = min(learned, key=lambda report: report.last_loss)
        if best.last_loss < LEARNED * worst.last_loss:
            self._find(
                "unlearned",
                f"the model has not learned the data of machine {worst.name}: its training loss went from {worst.first_loss:.3g} "
                f"to {worst.last_loss:.3g}, while that of machine {best.name} fell to {best.last_loss:.3g}; check its labels, "
                'train for longer, or use strategy="pooled" or outer=BoundedNesterov(control_variates=True)',
            )

    def _judge_state(self, own: Report, others: Mapping[int, Report]) -> None:
        compared = [other for other in others.values() if own.record and other.record == own.record]
        if not compared:
            return
        differing = {
            name: other.name
            for other in compared
            for name, value in own.state.items()
            if _differs(value, other.state.get(name, value))
        }
        self.verdict.unequal = len(differing)
        if differing:
            names = ", ".join(list(differing)[:_NAMED])
            if len(differing) > _NAMED:
                names += f" and {len(differing) - _NAMED} more"
            self._find(
                "state",
                f"machines {own.name} and {min(differing.values())} end with different values of {names}: the script has "
                f"computed them on each machine separately; {LOCKSTEP}",
            )


def _is_leak(leaked: frozenset[int], foreign: frozenset[int], usual: float = 0.0) -> bool:
    return len(leaked) >= FEWEST_LEAKED and len(leaked) / len(foreign) > LEAK + 2 * usual


def leak_between(trains: Report, validates: Report) -> str:
    """Return the line that says that one machine trains on the validation samples of another; empty if it does not."""
    foreign = validates.validation - trains.validation
    leaked = trains.leaked & foreign
    if not _is_leak(leaked, foreign):
        return ""
    return (
        f"machine {trains.name} trains on {len(leaked) / len(validates.validation):.0%} of the validation samples of machine "
        f"{validates.name}, so the metrics look too good; {SAME_SPLIT}"
    )


def came_before(number: int, reports: Mapping[int, Report]) -> set[int]:
    """Return the machines that had their data in the run before this one. Those with the same data count as one."""

    def arrival(own: Report) -> tuple[int, int]:
        alike = (n for n, other in reports.items() if (other.data, other.validation) == (own.data, own.validation))
        return min((reports[n].since, n) for n in alike)

    last = arrival(reports[number])
    return {other for other, report in reports.items() if arrival(report) < last}


def _differs(own: str, other: str) -> bool:
    """Machines may hold a tensor in different precisions, and their hashes then say nothing."""
    if own.endswith(OF_THE_RUN) and other.endswith(OF_THE_RUN):
        return False
    is_unequal = own.removesuffix(OF_THE_RUN) != other.removesuffix(OF_THE_RUN)
    return is_unequal and own.partition(":")[0] == other.partition(":")[0]
