"""Keeps programs and stored files of earlier releases working. No other part of the package knows an earlier name.

``table`` lists the names, and ``modules``, ``aliases`` and ``pickles`` put them in place. ``options`` accepts removed options;
``removed`` has their code. ``formats`` migrates stored states, and ``defaults`` gives a resumed run the algorithm it began with.
"""

from lightning_dopt._earlier import aliases, modules, pickles


def apply() -> None:
    """Add the earlier names, at the end of ``import lightning_dopt``."""
    aliases.install()
    extend()


def extend() -> None:
    """Add the earlier names and pickles of a package that ``import lightning_dopt`` does not import; that package calls this."""
    modules.install()
    pickles.install()
