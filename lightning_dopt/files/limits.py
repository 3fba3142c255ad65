"""The largest inputs that commands accept. Anything larger is refused before work on it begins."""

from __future__ import annotations

from lightning_dopt.errors import RefusalError

CONFIG_BYTES = 10_000_000
"""Size of a YAML file, after decompression."""

CONFIG_DEPTH = 64
"""Levels of nested lists and mappings in YAML, also through aliases and dotted keys."""

ALIASED_VALUES = 100_000
"""Values that all aliases of a YAML file stand for; a text counts once more for each 100 characters."""

RANKS = 262_144
"""World size in ``dopt simulate`` and ``describe``."""

STEPS = 10**12
"""Optimizer steps in ``dopt simulate`` and ``describe``."""

PARAMETERS = 10**15
"""Parameters of the model in ``dopt simulate`` and ``describe``."""

FORECAST_EVENTS = 100_000_000
"""Steps and messages of single ranks that ``dopt simulate`` and ``describe`` follow for a method without a closed form."""

GRAPH_RANKS = 16_384
"""World size of a graph that is built as a whole: a mixing matrix, and in forecasts a random or searched graph."""

SPECTRUM_RANKS = 4096
"""World size in ``dopt topology``, which takes the eigenvalues of the mixing matrix."""


def check_run(n: int, steps: int, parameters: int | None = None) -> None:
    """Check the options that describe a run to be forecast.

    Raises:
        ValueError: one is above its limit; the message names the option and the limit.
    """
    if n > RANKS:
        raise RefusalError(f"-n={n}: at most {RANKS:,} ranks")
    if steps > STEPS:
        raise RefusalError(f"--steps={steps}: at most {STEPS:,} steps")
    if parameters is not None and parameters > PARAMETERS:
        raise RefusalError(f"--parameters={parameters}: at most {PARAMETERS:,} parameters")
