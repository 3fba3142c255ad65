"""The base of all strategies. A strategy says how one replica is laid out over ranks; the rest comes from here."""

from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.strategy import BaseStrategy

__all__ = ["BaseStrategy", "PlanDriver"]
