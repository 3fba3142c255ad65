"""The shell blocks of the README and the guides run as typed, page by page."""

import re
import shutil
from pathlib import Path

import pytest
import torch

from tests.support.typed_commands import BLOCK, HOSTED, PAGES, jobs, open_terminal, prepare, run
from tests.support.versions import QUANTIZES, SPLIT_MODELS


def marked(page):
    downloads = "vision/finetune" in "".join(BLOCK.findall(page.read_text()))
    return pytest.param(page, id=page.stem, marks=[pytest.mark.pretrained] * downloads)


@pytest.fixture
def _terminal(tmp_path, monkeypatch):
    open_terminal(tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize("page", [marked(page) for page in PAGES])
def test_blocks_run_as_typed(page):
    blocks = BLOCK.findall(page.read_text())
    text = "".join(blocks)
    prepare(text)
    for block in blocks:
        if "--model.quantize" in block and QUANTIZES.args[0]:  # refused with this transformers; see `make oldest-qlora`
            continue
        if "llm/finetune_split" in block and SPLIT_MODELS.args[0]:
            continue
        if "--trainer.num_nodes" in block or "torchrun" in block:  # another run, not the earlier one resumed
            shutil.rmtree("runs", ignore_errors=True)
        if "dopt host" in block:  # another run, with another export
            for folder in ("dopt_run", "runs", "my_model"):
                shutil.rmtree(folder, ignore_errors=True)
        for job in jobs(block, page):
            run(job)
    if page == HOSTED:
        check_the_complete_script()


def check_the_complete_script():
    torch.testing.assert_close(torch.load("final.pt"), torch.load("other/final.pt"), rtol=0, atol=0)
    host, other = (float(re.search(r"best loss (\S+)", Path(log).read_text())[1]) for log in ("log0", "log1"))
    assert host == other < 0.5  # guessing gives 1.39


def test_a_recipe_that_is_copied_is_the_one_that_runs():
    for page in PAGES:
        for block in BLOCK.findall(page.read_text()):
            for name in re.findall(r"dopt recipes copy (\S+)", block):
                assert f"dopt fit -c {name} " not in block, page
