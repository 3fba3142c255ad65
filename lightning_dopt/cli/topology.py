"""``dopt topology``: print the properties of a topology."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence

from lightning_dopt import topology
from lightning_dopt._utils.docstrings import plain
from lightning_dopt.cli.methods import chosen, grouped
from lightning_dopt.cli.parsers import OneLine, count, one_line
from lightning_dopt.errors import RefusalError
from lightning_dopt.files.limits import SPECTRUM_RANKS
from lightning_dopt.topology import FromFile, NodeRule, Topology
from lightning_dopt.topology.registry import classes
from lightning_dopt_command.errors import BadInputError

_WEIGHTS = "'uniform', 'degree' (the number of neighbors), or one number per rank, 'a,b,...'"


def show_topology(arguments: Sequence[str]) -> str:
    """``dopt topology``."""
    name, cls, words = _named(arguments)
    parser = OneLine(prog=f"dopt topology {name}", description=_title(cls))
    parser.add_class_arguments(cls, "graph")
    parser.add_argument("-n", type=count, help="world size; by default 8, or that of the file")
    parser.add_argument("--plot", type=str, help="also draw it to this file (.png or .svg)")
    parser.add_argument("--lambda", type=str, help=f"also compare strategies for weighted ranks: {_WEIGHTS}")
    parser.add_argument(
        "--lambda_rule",
        type=NodeRule,
        default="metropolis",
        help="rule for the link weights of weighted mixing (NodeWeighted's rule)",
    )
    given = parser.parse_args(grouped(cls, "graph", words))
    made = parser.make(given).graph
    n = given.n or (made.world_size if isinstance(made, FromFile) else 8)
    if n > SPECTRUM_RANKS:
        raise BadInputError(f"-n={n}: at most {SPECTRUM_RANKS}, since it takes the eigenvalues of an n x n matrix")
    text = summary_text(made, n)
    if given["lambda"] is not None:
        text += f"\n\n{_weighted(made, n, given['lambda'], given.lambda_rule)}"
    return text if given.plot is None else f"{text}\n  drawn in             {topology.draw(made, n, given.plot)}"


def _named(arguments: Sequence[str]) -> tuple[str, Callable[..., object], list[str]]:
    """Return the name and the class of the topology, and its options; a file stands for ``FromFile``."""
    first = "".join(arguments[:1])
    if first in ("-h", "--help"):
        print("usage: dopt topology FILE [options]   a square matrix, as text, .npy or .json")
    if not first.startswith("-") and ("." in first or os.sep in first):
        return first, FromFile, [f"--path={first}", *arguments[1:]]
    return (*chosen("topology", arguments, dict(classes())), list(arguments[1:]))


def _title(cls: Callable[..., object]) -> str:
    return plain(cls.__doc__ or "")


def _weighted(graph: Topology, n: int, spec: str, rule: NodeRule) -> str:
    """Report on weighted ranks; errors name ``--lambda``."""
    graph = graph.topology if isinstance(graph, FromFile) else graph
    try:
        return weighted_text(topology.weighted_report(graph, n, _weights(graph, n, spec), rule))  # type: ignore[arg-type]
    except RefusalError as error:
        raise BadInputError(f"--lambda={spec}: {one_line(str(error))}") from error


def _weights(graph: Topology, n: int, given: str) -> list[float]:
    """Return the weights that ``--lambda`` describes: counts if all are integers, fractions of one otherwise."""
    if given == "uniform":
        return [1.0] * n
    if given == "degree":
        return [float(max(1, len(graph.neighbors(n, rank)))) for rank in range(n)]
    try:
        numbers = [float(word) for word in given.strip("[]").replace(",", " ").split()]
    except ValueError:
        raise RefusalError(f"must be {_WEIGHTS}") from None
    if len(numbers) != n:
        raise RefusalError(f"has {len(numbers)} numbers for {n} ranks; set one for every rank")
    if not all(0 < number < math.inf for number in numbers):
        raise RefusalError("all numbers must be positive and finite")
    if abs(math.fsum(numbers) - 1) > 1e-6 and not all(number.is_integer() for number in numbers):
        raise RefusalError(f"sum to {math.fsum(numbers):g}; fractions must sum to 1, only integers (counts) need not")
    return numbers


def summary_text(graph: Topology, n: int) -> str:
    """Describe a topology with ``n`` ranks."""
    s = topology.summary(graph, n)
    check = topology.check_matrix(graph.matrix(n))
    period = "never repeats" if s.period is None else f"repeats after {s.period} round{'s' * (s.period > 1)}"
    exact = f"exact after {s.rounds} round{'s' * (s.rounds > 1)}" if s.exact else "never exact"
    rows = [
        ("rounds", period),
        ("degree", f"at most {s.max_degree}, {s.messages:g} messages per rank and round"),
        (
            "links",
            ("one way" if s.directed else "both ways") + (", all connected" if s.connected else ", NOT connected"),
        ),
        ("matrix", _properties(check, s.symmetric)),
        ("consensus rate", f"{s.rate_per_round:.6g} per round" + (f" (over {s.rounds})" if s.rounds > 1 else "")),
        ("spectral gap", f"{s.spectral_gap:.6g}"),
        ("smallest eigenvalue", f"{round(s.lambda_min, 9) + 0.0:.6g}"),
        ("mean", exact),
    ]
    return "\n".join([f"{graph!r}, {n} ranks: {_title(type(graph))}", *(f"  {k:<21}{v}" for k, v in rows)])


def weighted_text(report: topology.WeightedReport) -> str:
    """Describe a topology for ranks of unequal weight: weighted losses (I) compared to weighted mixing (II)."""
    lam, penalties, bounds = report.weights, report.penalties, report.bounds
    span = f"{min(lam):.4g} to {max(lam):.4g} times the mean, sqrt(max / min) = {report.kappa:.4g}"
    step = f"factor {report.plain_step:.4g} in one round at worst"
    rows = [
        ("weights", span, ""),
        ("degree match", f"{report.degree_match:.4g} (1 if degrees are proportional to weights)", ""),
        ("", "I: weighted losses", "II: weighted mixing"),
        ("matrix", "Metropolis-Hastings", f"row stochastic, '{report.rule}'"),
        ("own rate per round", f"{report.plain_rate:.6g}", f"{report.weighted_rate:.6g}"),
        ("smallest eigenvalue", f"{round(report.plain_lambda_min, 9) + 0.0:.4g}", f"{report.weighted_lambda_min:.4g}"),
        ("weighted distance", step, f"factor {report.weighted_rate:.4g}"),
        ("  over 50 rounds", f"up to {report.plain_prefactor:.4g} times the rate's power", "exactly the rate's power"),
        ("bound: geometry", f"{penalties.geometry:.4g}", "1"),
        ("bound: injection", f"{penalties.injection:.4g}", "1"),
        ("largest local step", f"{penalties.step:.4g} lr", "1 lr"),
        ("gap at least", "", f"{report.gap_bound:.4g} (from I's matrix)"),
        ("Theorem 7.1", f"{bounds.left:.4g} {'>=' if bounds.holds else '<'} {bounds.right:.4g}", "II better if >="),
    ]
    lines = [f"  {a:<21}{b:<42}{c}".rstrip() for a, b, c in rows]
    return "\n".join(["weighted ranks", *lines, "", report.recommendation])


def _properties(check: topology.MatrixCheck, symmetric: bool) -> str:
    rows, columns = (error <= check.tolerance for error in (check.row_error, check.column_error))
    sums = {
        (True, True): "doubly stochastic",
        (True, False): "row stochastic",
        (False, True): "column stochastic (push-sum)",
    }
    found = [
        sums.get((rows, columns), "NEITHER ROWS NOR COLUMNS sum to one"),
        *(["negative weights"] if not check.nonnegative else []),
        "symmetric" if symmetric else "not symmetric",
    ]
    return ", ".join(found)
