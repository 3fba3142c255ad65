"""Short names are plain modules, and earlier paths exist only while a file is read."""

import io
import pkgutil
import sys
import zipfile
from importlib import import_module
from pathlib import Path

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt.migrations.paths import present_path
from tests.releases import removed

CLASS_PATHS = Path(__file__).with_name("class_paths.txt").read_text().split()
"""The earlier paths of components, strategies and callbacks, from the sources of all releases."""


@pytest.mark.parametrize("name", ["pipeline", "sharded", "bilevel", "experts", "asynchronous", "forecast", "inference"])
def test_a_short_name_is_a_file(name):
    module = import_module(f"lightning_dopt.{name}")
    assert module is getattr(dopt, name)
    assert Path(module.__file__) == Path(dopt.__file__).with_name(f"{name}.py")
    assert module.__all__
    assert all(hasattr(module, each) for each in module.__all__)


def test_each_class_that_a_release_could_store_has_a_present_path():
    for path in CLASS_PATHS:
        assert isinstance(pkgutil.resolve_name(present_path(path)), type), path


@pytest.mark.parametrize("weights_only", [True, False])
@pytest.mark.parametrize("name", ["scaled_nesterov", "kappa", "nu"])
def test_a_pickled_plan_with_something_removed_is_the_plan_of_the_present_call(name, weights_only):
    present = {
        "scaled_nesterov": dopt.plans.slow_link(4),
        "kappa": dopt.plans.exact_diffusion(dopt.Ring()),
        "nu": dopt.plans.qg_dsgdm(dopt.Ring()),
    }
    file = io.BytesIO(zipfile.ZipFile(removed.FILE).read(f"{name}/run/saved.ckpt"))
    checkpoint = torch.load(file, weights_only=weights_only and torch.__version__ >= "2.6")
    assert checkpoint["hyper_parameters"]["plan"] == present[name]
    assert "lightning_dopt.outer.ramp" not in sys.modules


@pytest.mark.parametrize("name", ["schedules", "outer.ramp", "pipeline.links"])
def test_a_program_cannot_import_an_earlier_path(name):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"lightning_dopt.{name}")
