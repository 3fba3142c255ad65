"""The second promise for runs of ``vision/finetune`` on shards."""

import json
import zipfile
from functools import partial

import pytest

from tests.releases import resumed, shards

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.filterwarnings("ignore")]


def train(folder, resume):
    zipfile.ZipFile(shards.FILE).extractall(folder)
    return shards.train(folder, resume, lambda resume: resumed.observed(partial(shards.fit, resume)))


@pytest.mark.timeout(300)
def test_a_run_keeps_its_classes_and_divides_as_a_new_one(tmp_path):
    pytest.importorskip("datasets")
    ranks = zip(train(tmp_path / "old", resume=True), train(tmp_path / "new", resume=False), strict=True)
    stored = json.loads((tmp_path / "old/results.json").read_text())[0]
    for rank, (old, new) in enumerate(ranks):
        assert old["parquet"]["classes"] != new["parquet"]["classes"]
        for name, result in old.items():
            assert (result["trained"], result["held out"]) == (new[name]["trained"], new[name]["held out"]), name
            assert result["classes"] == stored[name]["classes"], name
            start = result["start"]
            assert [start["step"]] == [start["steps of the schedule"]] == start["steps of Adam"] == [shards.SAVED]
            assert (start["epoch"], start["batch"], start["mark"], result["lines"]) == (1, 0, [], int(rank == 0))
