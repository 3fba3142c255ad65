"""The phases of a round in a trace of ``torch.profiler``."""

from __future__ import annotations

from collections import Counter

import pytest
from torch.profiler import ProfilerActivity, _ExperimentalConfig, profile

from lightning_dopt import plans
from tests.support.site_fits import alone
from tests.support.trainer_tools import Regressor
from tests.support.virtual_sites import files, records

pytestmark = pytest.mark.slow
IN_TRAINING = {"wait", "read_weights", "write_weights", "merge"}
IN_BACKGROUND = {"shape", "encode", "send", "decode", "outer_step"}


def phases(folder, **options):
    with profile(activities=[ProfilerActivity.CPU], **options) as trace:
        alone(folder, Regressor(), plans.slow_link(), max_steps=12)
    names = [event.name for event in trace.events() if event.name.startswith("dopt::")]
    return Counter(name.removeprefix("dopt::") for name in names)


def test_a_profile_shows_what_training_waits_for(tmp_path):
    assert set(phases(tmp_path)) == IN_TRAINING


def test_a_profile_of_all_threads_shows_the_work_in_the_background(tmp_path):
    try:
        config = _ExperimentalConfig(profile_all_threads=True)
    except TypeError:
        pytest.skip("this torch profiles only the thread that starts the profiler")
    found = phases(tmp_path, experimental_config=config)
    assert set(found) == IN_TRAINING | IN_BACKGROUND
    rounds = sum(bool(record["counted"]) for record in records(files(tmp_path)))
    assert found["encode"] == found["send"] == found["outer_step"] == rounds
