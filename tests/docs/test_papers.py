"""Every entry of the index of papers leads somewhere."""

import inspect
import re
import shlex
import sys
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from lightning.pytorch.strategies import StrategyRegistry

import lightning_dopt_command
from lightning_dopt import plans
from lightning_dopt.cli.listing import methods
from lightning_dopt_command import recipes
from tests.docs import papers
from tests.support.forked import Forked
from tests.support.full import FULL

ALL = papers.papers()
FITS = [paper for paper in ALL if paper.command.startswith("dopt fit") and "-c llm/finetune" not in paper.command]
FITS = [
    paper for paper in FITS if "-c llm/private" not in paper.command
]  # these two download a model, and have their tests
SHORT = "--trainer.max_steps=2 --trainer.val_check_interval=1 --trainer.limit_val_batches=1 --trainer.logger=false"
SMALL_GPT = "--model.n_embd=128 --model.context=16 --data.context=16 --data.max_bytes=60000"


def short(paper):
    return paper.name.removeprefix("lightning_dopt.")


@pytest.mark.slow
def test_the_page_is_not_stale():
    assert papers.PAGE.read_text(encoding="utf-8") == papers.page(), "run python -m tests.docs.papers"


def test_no_paper_stands_twice():
    keys = Counter(key for paper in ALL for key in (paper.title.casefold(), paper.arxiv) if key)
    assert not [key for key, count in keys.items() if count > 1]


def test_every_paper_of_a_plan_or_a_claim_is_listed():
    text = (papers.ROOT / "docs" / "claims.md").read_text()
    claims = " ".join(line.split("|")[1] for line in text.splitlines() if line.startswith("|"))
    cited = re.findall(r"\b\d{4}\.\d{5}\b", claims + " ".join(method.papers for method in methods().values()))
    assert not set(cited) - {paper.arxiv for paper in ALL}


def test_each_paper_of_the_project_stands_under_its_exact_title():
    titles = Path(__file__).with_name("titles.txt").read_text(encoding="utf-8").splitlines()
    assert len(titles) == 124
    assert not set(titles) - {paper.title for paper in ALL}


def test_a_title_in_the_docstring_of_a_plan_is_the_beginning_of_the_exact_one():
    titles = {paper.arxiv: paper.title.casefold() for paper in ALL}
    text = "; ".join(method.papers for method in methods().values())
    cited = re.findall(r'"([^"]+)"[^";]*?https://arxiv\.org/abs/([\d.]+\d)', text)
    assert len(cited) > 60
    assert not [(title, arxiv) for title, arxiv in cited if not titles[arxiv].startswith(title.casefold())]


@pytest.mark.parametrize("paper", ALL, ids=short)
def test_name_command_and_test_exist(paper):
    assert paper.basis in papers.BASES
    try:
        assert callable(paper.thing())
    except ModuleNotFoundError as error:
        if error.name.startswith("lightning_dopt"):
            raise
        pytest.importorskip(error.name)
    if paper.test:
        file, name = paper.test.partition("[")[0].split("::")
        assert f"def {name}(" in (papers.ROOT / file).read_text()
    match shlex.split(paper.command):
        case ["dopt", "recipes", "run", name, *_]:
            assert name in recipes.comparisons()
            place = recipes.FOLDER / "papers" / name
            if not (place.is_dir() or place.with_suffix(".py").exists()):
                place = recipes.FOLDER / name
            source = "".join(
                file.read_text(encoding="utf-8") for file in [*place.glob("*.py")] or [place.with_suffix(".py")]
            )
            assert re.search(rf"\b{paper.name.rpartition('.')[2]}\b", source), "the recipe does not name the method"
        case ["dopt", "fit", "-c", name, *options]:
            assert name in recipes.files()
            if "--trainer.strategy" in options:
                strategy = options[options.index("--trainer.strategy") + 1]
                assert strategy in plans.published() or strategy in StrategyRegistry
        case ["dopt", command, *_]:
            assert command in lightning_dopt_command.COMMANDS
        case _:
            pytest.fail(f"not a command of the installed package: {paper.command}")


def calls(command, thing):
    """Run two steps of ``dopt fit``, which must succeed. Return whether a rank called the function, or a method of the class."""
    members = vars(thing).values() if inspect.isclass(thing) else [inspect.unwrap(thing)]
    codes = {member.__code__ for member in members if inspect.isfunction(member)}
    words = shlex.split(f"{command} {SHORT} {SMALL_GPT if '-c llm/' in command else ''}")
    mark = Path("called").absolute()

    def watch(frame, event, _):
        if frame.f_code in codes:
            sys.setprofile(None)
            mark.touch()

    # Two steps end within the first round of most methods.
    with open("log", "w") as log, mock.patch("lightning_dopt.strategies.base.checks.refuse_silence"):
        sys.setprofile(watch)  # forks keep it
        try:
            program = Forked([sys.executable, "-m", "lightning_dopt.cli", *words[1:]], stdout=log, stderr=log)
        finally:
            sys.setprofile(None)
    try:
        assert program.wait(100) == 0, Path("log").read_text()[-2000:]
    finally:
        program.terminate()
    return mark.exists()


@pytest.mark.slow
@pytest.mark.parametrize("paper", FITS if FULL else [paper for paper in FITS if "clients" in paper.command], ids=short)
def test_the_command_trains_with_the_method(paper, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    preset = paper.name.endswith((".zeropp", ".qsdp"))  # called when the strategy's name is registered
    assert calls(paper.command, paper.thing()) or preset


@pytest.mark.slow
def test_a_command_with_another_method_is_noticed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert not calls("dopt fit -c vision/mlp --trainer.strategy fedavg", plans.qsr)
