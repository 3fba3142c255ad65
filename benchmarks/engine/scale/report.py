"""The tables of ``docs/measurements/memory.md``, from the stored results."""

from __future__ import annotations

from typing import Any

from benchmarks import tables
from benchmarks.tables import Table

RESULTS = tables.RESULTS / "scale.json"
COMMAND = "python -m benchmarks.engine.scale"
MACHINE = "two virtual CPU cores, shared with other work"
NAMES = {
    "none": "no communication",
    "ddp": "DDP, gradients as bucket views",
    "ddp_synced": "DDP that waits for the disk",
    "mean": "mean gradient",
    "int8": "compressed DDP, `Int8`",
    "powersgd": "PowerSGD",
    "diloco": "DiLoCo",
    "diloco_int8": "DiLoCo, `Int8`",
    "diloco_int8_bf16": "DiLoCo, `Int8`, state in bfloat16",
    "streaming": "streaming DiLoCo, four bits",
    "slow_link": "`slow_link`",
    "sparseloco": "SparseLoCo",
    "isoloco": "IsoLoCo",
    "drive": "DRIVE",
    "none_sgd": "no communication, SGD",
    "demo": "DeMo, SGD",
    "dgc": "DGC in its first phase, SGD",
}
RUNS = {
    "alone": "no communication, no limit",
    "ddp": "DDP, no limit",
    "sparse": "sparse, rounds of 10",
    "two_bits": "two bits, rounds of 48",
    "two_bits_plain": "two bits, rounds of 40, no momentum",
    "two_bits_32": "two bits, rounds of 32",
    "last_round": "four bits, rounds of 50",
    "final_mean": "four bits, rounds of 50, final mean",
    "torchft": "torchft's DiLoCo",
}
OPTIONS = {
    "slow_link": ("streaming DiLoCo, four bits", '`state_dtype="bfloat16"`'),
    "sparseloco": ("`sparseloco(10)`", '`state_dtype="bfloat16"`'),
    "top_k": ("`compressed_ddp(TopK(0.01))`", '`state_dtype="bfloat16"`'),
    "sites": ("`diloco(10, codec=Int8(), within=2)`", "`shard_outer=True`"),
}
Results = dict[str, dict[str, Any]]


def _part(prefix: str) -> Results:
    found = tables.stored("scale").items()
    return {name.removeprefix(prefix + "/"): result for name, result in found if name.startswith(prefix + "/")}


def _cell(value: float | None, digits: int = 1) -> str | None:
    return None if value is None else f"{value:.{digits}f}"


def _cost(size: str) -> Table:
    results = _part(f"cost/{size}")
    figures = ["training", "validating", "saving", "resuming", "disk", "save_wall_s"]
    figures = [name for name in figures if "saving" in results["none"] or name == "training"]
    rows = [
        [NAMES[method], *(_cell(results[method].get(name)) for name in figures), _cell(results[method]["extra"], 0)]
        for method in NAMES
        if method in results
    ]
    heads = {"training": "memory", "disk": "checkpoint", "save_wall_s": "seconds to save"}
    columns = ["method", *(heads.get(name, name) for name in figures), "extra"]
    command = f"{COMMAND} cost --size {size}" + ("" if "disk" in figures else " --no-saves")
    return Table(
        columns, rows, command, MACHINE, "one run each, the median of five rounds; times vary by about a third"
    )


def cost_100() -> Table:
    """At 100 million parameters."""
    return _cost("100")


def cost_10() -> Table:
    """At 10 million parameters."""
    return _cost("10")


def cost_small() -> Table:
    """With 2,000 small tensors."""
    return _cost("small")


def background() -> Table:
    """Wall seconds that training waits for a save."""
    results = _part("background")
    rows = [[NAMES[m], _cell(results[m]["now_s"], 2), _cell(results[m]["later_s"], 2)] for m in NAMES if m in results]
    columns, size = ["method", "seconds to save", "with `AsyncCheckpointIO`"], results["ddp"]["size"]
    return Table(columns, rows, f"{COMMAND} background --size {size}", MACHINE, "one run each")


def device() -> Table:
    """Counted bytes on an accelerator."""
    results = _part("device")
    rows = [
        [NAMES[method], *(_cell(results[method].get(name)) for name in ("device", "device_offload", "host_offload"))]
        for method in NAMES
        if method in results
    ]
    columns = ["method", "on the device", "with `offload=True`", "then on the host"]
    command = f"{COMMAND} device --size {results['none']['size']}"
    return Table(columns, rows, command, "the tests' pretended GPU", "none, the bytes are counted")


def default() -> Table:
    """The default on a device that DDP would just fill."""
    results = _part("default")
    rows = [
        [
            dtype,
            _cell(found["ddp_device"]),
            _cell(found["slow_link_device"]),
            _cell(found["slow_link_device"] / found["ddp_device"], 2),
            _cell(found["slow_link_round"], 2),
            _cell(found["slow_link_end"], 2),
            f"{found['slow_link_checkpoint_bytes'] / 1e3:.0f} kB in all",
        ]
        for dtype, found in results.items()
    ]
    columns = [
        "bytes per weight",
        "peak of DDP",
        "peak of `slow_link`",
        "ratio",
        "a round sends",
        "the end sends",
        "a checkpoint sends",
    ]
    command = f"{COMMAND} default --size {results['bfloat16']['size']}"
    return Table(columns, rows, command, "the tests' mock GPU", "none, the bytes are counted")


def precision() -> Table:
    """Losses with weights in bfloat16, and with the compressed final mean."""
    columns = {
        "start": "before",
        "ddp": "DDP",
        "signs": "signs",
        "exact": "`slow_link`",
        "compressed": "its mean in 3 bits",
        "shared": "its shared model",
    }
    rows = [
        [case.replace("_", ", "), *(_cell(found.get(name), 4) for name in columns)]
        for case, found in _part("precision").items()
    ]
    return Table(["weights, learning rate", *columns.values()], rows, f"{COMMAND} precision", "CPU", "one seed")


def forecasts() -> Table:
    """The methods with the least exact forecasts of memory."""
    results = _part("forecasts")
    near = [name for name, r in results.items() if abs(r["forecast"] - r["counted"]) <= 0.1 * r["counted"]]
    by_error = sorted(
        results,
        key=lambda name: (
            -abs(results[name]["forecast"] - results[name]["counted"]) / max(results[name]["counted"], 0.01)
        ),
    )
    rows: list[list[object]] = [[f"{len(near)} of the {len(results)} methods are within 10 %", None, None]]
    furthest = by_error[: max(3, len(results) - len(near))]
    rows += [[f"`{name}`", results[name]["forecast"], results[name]["counted"]] for name in furthest]
    return Table(["method", "forecast", "counted"], rows, f"{COMMAND} forecasts", "CPU", "none, the bytes are counted")


def loss() -> Table:
    """The cost in loss of the options that save memory."""
    results = _part("loss")
    rows = [
        [
            *OPTIONS[method],
            *(", ".join(f"{value:.4f}" for value in results[method][name]) for name in ("plain", "lean")),
        ]
        for method in OPTIONS
        if method in results
    ]
    return Table(["plan", "option", "loss without", "loss with"], rows, f"{COMMAND} loss", "CPU", "one seed")


def link() -> Table:
    """The runs behind 1 Mbit/s on the virtual clock."""
    rows = []
    for name, result in sorted(_part("link").items(), key=lambda item: (item[1]["alone"], item[1]["seconds"])):
        method, steps = name.split("/")
        figures = (
            _cell(result["sent"] / 1e6),
            _cell(result["seconds"], 0),
            _cell(result["seconds"] / result["alone"], 2),
        )
        rows.append([RUNS.get(method, "DiLoCo in float32"), steps, *figures])
    columns = ["method", "steps", "MB per rank", "seconds", "times the run without communication"]
    return Table(columns, rows, f"{COMMAND} link", "none, the figures are computed", "none")


def _runs(part: str, loss: bool, spread: str = "one run each") -> Table:
    results, rows = _part(part), []
    for method in (method for method in RUNS if method in results):
        result = results[method]
        megabytes = None if result["sent"] is None else result["sent"] / 1e6
        times = _cell(result["seconds"], 0), _cell(result["seconds"] / results["alone"]["seconds"], 2)
        rows.append([RUNS[method], *[_cell(result.get("loss"), 3)] * loss, _cell(megabytes), *times])
    columns = ["method", *["final loss"] * loss, "MB sent by rank 0", "seconds", "times the run without communication"]
    return Table(columns, rows, f"{COMMAND} {part.replace('/', ' --pause ')}", MACHINE, spread)


def frontier() -> Table:
    """Whole runs behind 1 Mbit/s."""
    return _runs("frontier", loss=True)


def trained() -> Table:
    """The same from trained weights."""
    repeated = {method: result["runs"] for method, result in _part("trained").items() if "runs" in result}
    ranges = [f"{RUNS[m]}: the median of {len(t)}, from {min(t):.0f} to {max(t):.0f} s" for m, t in repeated.items()]
    return _runs("trained", loss=True, spread="; ".join(["one run each", *ranges]))


def paced() -> Table:
    """The same with steps that wait."""
    return _runs("paced/0.11", loss=False)


def paced_longer() -> Table:
    """The same with steps as long as those of the real runs."""
    return _runs("paced/0.2", loss=False)
