"""The second promise for the data of the recipes."""

import json
import zipfile

import pytest

from tests.releases import readers

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("release", readers.FILES)
def test_a_run_keeps_its_classes_its_division_and_its_held_out_part(release, tmp_path):
    zipfile.ZipFile(readers.FILES[release]).extractall(tmp_path)
    names = readers.NAMES[release]
    stored = json.loads((tmp_path / "results.json").read_text())
    for results, expected in zip(readers.train(tmp_path, names, resume=True), stored, strict=True):
        for name in names:
            weights = pytest.approx(expected[name]["weights"], abs=1e-4)
            assert results[name] == expected[name] | {"weights": weights}, name
