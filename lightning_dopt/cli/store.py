"""``--store`` of ``dopt simulate``: time and bill of sites that share only a bucket or a host."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from lightning_dopt.cli.hosted_forecast import HostedForecast
from lightning_dopt.engine.forecast import Shapes
from lightning_dopt.plan import Plan
from lightning_dopt.sites.forecast import PRICES, Prices, StoreForecast, bucket_lines, forecast_sites
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import as_bytes, as_seconds, model_size

SERVICE_SECONDS = 0.03
"""Assumed time that a store takes for a request."""
HOST = "host"


def add_store(parser: Any) -> None:
    """Add the options of a store."""
    parser.add_argument(
        "--store", choices=[HOST, *PRICES], help="forecast -n machines at `dopt host`, or at a store with these prices"
    )
    parser.add_argument(
        "--host_mbit", type=float, help="with --store host: the upload of the host; else it has no limit"
    )
    parser.add_argument("--down_mbit", type=float, help="with --store: download per machine, if it is not --mbit")
    parser.add_argument(
        "--price_gb", type=float, help="with --store: dollars per GB downloaded, instead of the list price"
    )


def simulate_store(plan: Plan, shapes: Shapes, given: Any) -> str:
    """Describe the cost of a plan between sites."""
    _check(given)
    if given.store == HOST:
        return HostedForecast(shapes, given).simulate(plan)
    cost, prices = _forecast(plan, shapes, given), _prices(given)
    day = 86400 / cost.seconds
    rows = {
        "time": as_seconds(cost.seconds),
        "  of it waiting": as_seconds(cost.stall_s),
        "  from send to result": as_seconds(cost.round_s),
        "averaging": "by pieces" if cost.means else "all read all",
        "upload per machine": as_bytes(cost.uploaded / given.n),
        "download per machine": as_bytes(cost.downloaded / given.n),
        "requests": f"{cost.writes + cost.reads:,.0f}",
        "requests per day": f"{(cost.writes + cost.reads) * day:,.0f}",
        "downloads per day": as_bytes(cost.downloaded * day),
        "bill": f"${cost.bill(prices):,.2f}",
        "  per day": f"${cost.bill(prices) * day:,.2f}",
    }
    return "\n".join([_head(shapes, given), "", *(f"{name:<22}{value:>16}" for name, value in rows.items())])


def _check(given: Any) -> None:
    if given.host_mbit is not None and given.store != HOST:
        raise BadInputError(f"--host_mbit with --store {given.store}: needs --store host")
    for option in ("mbit", "down_mbit", "host_mbit", "ms", "step_seconds", "price_gb"):
        if not 0 <= (given[option] or 0) < math.inf:
            raise BadInputError(f"--{option}={given[option]:g}: must be a number of at least 0")


def _forecast(plan: Plan, shapes: Shapes, given: Any) -> StoreForecast:
    up, down = (mbit * 125_000 if mbit else math.inf for mbit in (given.mbit, given.down_mbit or given.mbit))
    link = bucket_lines(up, down, 2e-3 * (given.ms or 0.0) + SERVICE_SECONDS)
    return forecast_sites(plan, given.n, shapes, given.steps, link, given.step_seconds, bills=given.store != "folder")


def _prices(given: Any) -> Prices:
    prices = PRICES[given.store]
    return prices if given.price_gb is None else replace(prices, gigabyte=given.price_gb)


def _head(shapes: Shapes, given: Any) -> str:
    link = f"{given.mbit:g} Mbit/s up, {given.down_mbit or given.mbit:g} down" if given.mbit else "unlimited upload"
    steps = f"{given.steps} steps of {as_seconds(given.step_seconds)}"
    return f"{model_size(shapes)}, {given.n} machines, {steps}, {link}; ${_prices(given).gigabyte:g} per GB ({given.store})"
