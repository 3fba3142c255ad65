"""The tables of ``docs/measurements/memory.md``, from the stored results."""

from benchmarks.tables import RESULTS as FOLDER

RESULTS = FOLDER / "scale.json"
