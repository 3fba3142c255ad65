"""The page that ``dopt report`` writes: what runs have reached, against steps, bytes and time."""

from lightning_dopt.cli.report_page.page import page
from lightning_dopt.cli.report_page.run import LoggedRun, Run, Series
from lightning_dopt.cli.report_page.runs import Options, runs

__all__ = ["LoggedRun", "Options", "Run", "Series", "page", "runs"]
