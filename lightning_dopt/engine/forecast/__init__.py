"""Forecast the cost of a plan, before training: ``lightning_dopt.forecast.forecast`` is ``dopt simulate`` in Python.

With ``--devices``, so many ranks share the link of a machine, only the bytes that leave it count, and the method has the defaults
of its name. ``--within`` sets the ranks of a replica. Very large runs are answered by a closed form, and the output says so.
The start is the wait for the first message, and assumes that all machines load the same weights.
"""

from lightning_dopt.engine.forecast.cost import Forecast, Shapes, forecast, square_layers

__all__ = ["Forecast", "Shapes", "forecast", "square_layers"]
