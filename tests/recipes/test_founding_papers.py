"""The commands of the founding papers print their comparison and draw it."""

from __future__ import annotations

import json
import math
import re
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import torch
from lightning_dopt.recipes.papers import clapping, sparkle
from lightning_dopt.recipes.papers.linked_layers import LinkedLayers
from lightning_dopt.recipes.papers.llm import low_rank
from lightning_dopt.recipes.papers.llm.layer_ranks import QUARTER, errors
from PIL import Image

from lightning_dopt.strategies.pipeline.runtime import SimulatedPipeline, cut, gpipe
from lightning_dopt_command import recipes
from tests.support.tiny_lm import save_model

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def command(line: str) -> str:
        recipes.run(line.split())
        output = capsys.readouterr().out
        assert Image.open(output.rpartition("drawn in ")[2].strip()).width >= 700
        return output

    return command


@pytest.mark.slow
def test_different_data_delay_dsoba_but_not_sparkle(run) -> None:
    output = run("sparkle --ranks 8 --steps 300 --seeds 2")
    assert re.search(r"^D-SOBA +0 .* more than", output, re.MULTILINE)
    assert re.search(r"tracking.* +0 +0 +0$", output, re.MULTILINE)
    output = run("dsoba --ranks 8 --steps 300 --seeds 2")
    assert re.search(r"ring \(gap 0.20\) +0 .* more than", output)


@pytest.mark.slow
def test_cleaning_beats_no_weights(run) -> None:
    output = run("dsoba --paper --dataset digits --ranks 2 --steps 60 --corruption 0.4")
    loss = {name: float(re.search(rf"{name} +\S+ +(\S+)", output)[1]) for name in ("no upper level", "ring, D-SOBA")}
    assert loss["ring, D-SOBA"] < loss["no upper level"]


@pytest.mark.slow
def test_clapping_remembers_less_than_aq_sgd(run) -> None:
    output = run("clapping --steps 20 --seeds 1 --lr 0.05 --p 0.5 --json runs.json")
    memory = {name: int(re.search(rf"(?m)^{name}.* (\d+)$", output)[1]) for name in ("FU", "AQ-SGD")}
    assert memory["FU"] == 48 < memory["AQ-SGD"] / 4
    runs = json.loads(Path("runs.json").read_text())["runs"]
    assert runs["FC, p = 0.5"][0]["error"] == clapping.train("FC", 0.5, clapping.CODECS["top"], 0, 20).error
    assert runs["none, equal bytes"][0]["share"] == 3 / 20
    output = run("clapping --paper --layers 4 --width 16 --context 8 --batches 3 --seeds 1 --lr 0.001 --p 0.5")
    assert re.search(r"without a limit.* 1 +3 +1\n", output)


@pytest.mark.parametrize(("name", "probability"), clapping.MAIN_METHODS)
def test_linked_layers_equal_the_pipeline(name: str, probability: float) -> None:
    torch.manual_seed(0)
    links = clapping.links(name, probability, clapping.CODECS["top"])
    ours, theirs = clapping.network(0), clapping.network(0)
    linked = LinkedLayers(ours, *links)
    pipeline = SimulatedPipeline(cut(theirs, 4), gpipe(4, 1), lambda y, _: y.square().mean(), lambda x: x, *links)
    for first, fresh in [(0, True), (0, False), (2, True)]:
        x = torch.randn(4, clapping.WIDTH)
        samples = first + torch.arange(4)
        ours.zero_grad()
        theirs.zero_grad()
        linked(x, fresh, samples).square().mean().backward()
        pipeline.step(x, fresh, samples)
        torch.testing.assert_close([p.grad for p in ours.parameters()], [p.grad for p in theirs.parameters()])
    assert linked.sent == clapping._sent(pipeline)
    memories = [memory for runner in pipeline.runners for memory in runner.memories.values()]
    assert linked.remembered == sum(held.nbytes for memory in memories for held in memory.values())


@pytest.mark.slow
def test_crnet_observes_each_layer_and_matches_the_sizes(run) -> None:
    save_model(Path("llama"))
    np.save("tokens.npy", np.arange(300, dtype="uint16"))
    small = "--layers 3 --heads 2 --width 32 --hidden 64 --context 4 --batch 2 --steps 2 --val_batches 1 --lr 0.01"
    output = run(f"crnet --paper --model llama --tokens tokens.npy tokens.npy --vocabulary 300 --seeds 1 {small}")
    assert output.count("_proj") == 7
    assert "output of the block" in output
    crnet, dense, *others = (int(size.replace(",", "")) for size in re.findall(r" 0.01 .* ([\d,]+)\n", output))
    assert crnet < dense
    assert others == pytest.approx([crnet] * 3, rel=0.05)


def test_a_difference_of_low_rank_is_recognized() -> None:
    torch.manual_seed(0)
    before = torch.randn(400, 40)
    output = 2 * before + torch.randn(400, 3) @ torch.randn(3, 40)
    alone, helped = errors(before, output, 40)[:, QUARTER].tolist()
    assert alone == pytest.approx(float(torch.linalg.svdvals(output)[10:].norm() / output.norm()), rel=1e-4)
    assert helped < alone / 30


def test_beta_fits_what_the_low_rank_leaves_over() -> None:
    torch.manual_seed(0)
    large = 30 * torch.randn(400, 1) @ torch.randn(1, 40)
    rest = torch.randn(400, 40)
    # Least squares on the whole output would give a beta of 1 in both cases.
    alone, helped = errors(large + rest, large + torch.randn(400, 40), 40)
    assert (helped <= alone).all()
    alone, helped = errors(large + rest, large - 0.5 * rest, 40)[:, QUARTER]
    assert helped < alone / 30


def test_only_low_rank_factors_get_the_smaller_learning_rate() -> None:
    args = Namespace(layers=2, heads=1, width=8, hidden=8, context=4, rank=0.25, factor_lr=0.25)
    method = low_rank.METHODS["CR-Net"]
    model = low_rank.make(method, args, 0)
    groups = low_rank.optimizer_of(model, method, 1.0, args).param_groups
    rates = {p: group["lr"] for group in groups for p in group["params"]}
    assert set(rates.values()) == {0.25, 1.0}
    for name, p in model.named_parameters():
        assert rates[p] == (0.25 if name.endswith((".a", ".b")) else 1.0)


def test_a_target_counts_once_the_error_stays_below_it() -> None:
    curve = [{"step": step, "error": error} for step, error in enumerate([5, 1, 3, 1, 1])]
    assert [sparkle.needed(curve, target) for target in (4, 2, 0.5)] == [1, 3, math.inf]
