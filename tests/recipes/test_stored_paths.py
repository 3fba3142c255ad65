"""Stored options of the recipes that name what has moved or is gone."""

import importlib.util

import pytest
import torch

from lightning_dopt.export import division
from lightning_dopt.migrations import configurations

PRESENT = "lightning_dopt.recipes.papers.diffusion.DigitDiffusion"


@pytest.mark.parametrize("package", ["recipes", "lightning_dopt.recipes"])
def test_the_path_of_a_paper_is_resolved_only_while_a_file_is_read(package, tmp_path):
    path = f"{package}.diffusion.DigitDiffusion"
    torch.save({"hyper_parameters": {"_class_path": path}}, tmp_path / "a.ckpt")
    assert torch.load(tmp_path / "a.ckpt")["hyper_parameters"]["_class_path"] == PRESENT
    configuration = {"model": {"class_path": path}}
    configurations.migrate(str(configuration), configuration)
    assert configuration["model"]["class_path"] == PRESENT
    assert importlib.util.find_spec(f"{package}.diffusion") is None


def test_the_planner_is_no_option_that_a_resume_compares():
    command = {"--trainer.strategy": "planned", "--trainer.strategy.prefer": "loss", "--optimizer": "SGD"}
    checkpoint = {division.RECIPE: {"command": command}}
    division.migrate_checkpoint(checkpoint)
    assert checkpoint[division.RECIPE]["command"] == {"--optimizer": "SGD"}
