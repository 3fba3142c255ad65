"""The second promise for the data of the recipes."""

import json
import zipfile

import pytest

from tests.releases import readers

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


@pytest.mark.timeout(300)
def test_a_run_keeps_its_classes_its_division_and_its_held_out_part(tmp_path):
    zipfile.ZipFile(readers.FILE).extractall(tmp_path)
    stored = json.loads((tmp_path / "results.json").read_text())
    for results, expected in zip(readers.train(tmp_path, resume=True), stored, strict=True):
        for name in readers.RUNS:
            weights = pytest.approx(expected[name]["weights"], abs=1e-4)
            assert results[name] == expected[name] | {"weights": weights}, name
