"""In the guides that the README links, the commands and options outside the shell blocks run too.

``NOT_HERE`` has the exceptions.
"""

import inspect
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from packaging.version import Version
from torch.distributed.run import get_args_parser

from docs import hooks
from lightning_dopt import SiteStrategy
from lightning_dopt_command import COMMANDS, answer
from tests.support import forked, guides, recipe_jobs, tools
from tests.support.full import FULL
from tests.support.typed_commands import (
    CLI_SCRIPT,
    CONFIG,
    DOPT,
    INSTALL,
    PAGES,
    PROGRAMS,
    README,
    ROOT,
    SHORT,
    TUTORIAL,
    WITH_FULL,
    jobs,
    open_terminal,
    prepare,
    run,
)
from tests.support.versions import QUANTIZES

INSTALLS = re.compile(r"(git clone|cd|python3 -m venv|\.|pip install|mkdir) ")
"""On the two pages that install the package, ``test_the_package_installs_as_typed`` runs these commands."""
NOT_HERE = {
    "py -m venv .venv": "needs Windows; `make windows` installs under Wine, but without a virtual environment",
    r".venv\Scripts\activate": "needs Windows",
    "Set-ExecutionPolicy -Scope Process RemoteSigned": "needs PowerShell",
    "srun python train.py": "needs SLURM; tests/strategies/test_launch.py starts ranks with its variables",
    "dopt data -c llm/finetune --data.path HuggingFaceTB/smoltalk --data.config everyday-conversations "
    "--data.split 'train[:200]' --data.val_split test": "needs the hub's data sets",
    "dopt fit -c vision/finetune --data.path OWNER/NAME": "needs the hub's data sets",
    "dopt fit -c vision/finetune --data.path shards": "needs shards; tests/recipes trains on each format",
    "dopt fit -c vision/finetune --data.path 'data/train-*.parquet'": "needs shards too",
    "dopt chat my_model --prompt new.jpg": "needs an export; tests/recipes/test_use_job.py asks one of texts",
    "dopt predict my_model new_photos": "needs an export too; tests/recipes/test_evaluation.py predicts",
    "make gpu": "needs a GPU",
    "make gpu DEVICE=cpu": "takes long; tests/benchmarks/test_gpu_program.py runs rows of its parts",
    "make run": "takes minutes of a quiet machine; tests/recipes/test_demo_same_time.py runs it in small",
    "make test": "is this suite",
}
"""Commands of the linked guides that no test runs as typed, each with the reason."""


@pytest.fixture
def _terminal(tmp_path, monkeypatch):
    open_terminal(tmp_path, monkeypatch)


def installs(page, line):
    return page in (INSTALL, TUTORIAL) and INSTALLS.match(line)


def can_run(line):
    words = [word for word in shlex.split(line) if not re.match(r"[A-Z_]+=", word)]
    return words[0] in (*PROGRAMS, "export") and words[:2] not in WITH_FULL


def is_for_a_recipe(options):
    """Whether options are those of ``dopt fit``, with values that are no placeholders such as ``FILE``."""
    return re.match(r"--(trainer|model|data)\.\S+ ", options) and not re.search(r"\b[A-Z]+\b", options)


def cases(find, keep):
    return [
        pytest.param(page, line, id=f"{page.stem}: {line[:90]}")
        for page in guides.LINKED
        for line in find(page)
        if keep(line)
    ]


def test_each_command_of_the_linked_guides_runs_or_has_a_reason():
    assert {CONFIG, INSTALL, TUTORIAL} <= set(guides.LINKED)
    excused = set()
    for page in guides.LINKED:
        blocks = guides.in_shell_blocks(page)
        for line in [*blocks, *guides.outside_shell_blocks(page)]:
            if line in NOT_HERE:
                assert line not in blocks, f"{page.name}: `{line}` cannot run, so it belongs in a text block"
                excused.add(line)
            elif not installs(page, line):
                assert can_run(line), f"{page.name}: no test runs `{line}`; run it, or add the reason to NOT_HERE"
                assert line not in blocks or page in (*PAGES, TUTORIAL), f"{page.name}: no test runs `{line}`"
        assert set(guides.named_commands(page)) <= set(COMMANDS), page.name
    assert excused == set(NOT_HERE)


def test_the_extras_and_targets_in_commands_exist():
    extras = re.findall(r"^(\w+) = \[", (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for page in (README, *guides.LINKED):
        text = page.read_text()
        for names in re.findall(r'"(?:\.|lightning_dopt)\[([\w,]+)\]', text):
            assert set(names.split(",")) <= set(extras), page.name
        assert set(re.findall(r"(?:^|`)make ([\w-]+)", text, re.MULTILINE)) <= set(targets), page.name


@pytest.mark.slow
@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize(
    ("page", "line"), cases(guides.outside_shell_blocks, lambda c: c not in NOT_HERE and can_run(c))
)
def test_a_command_outside_the_blocks_runs_as_typed(page, line):
    prepare(line)
    (job,) = jobs(line.replace(" ... ", " -c config.yaml "), page)
    run(job)


@pytest.mark.slow
@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize(("page", "options"), cases(guides.options, is_for_a_recipe))
def test_a_recipe_trains_with_the_options_in_the_text(page, options):
    if "--model.quantize" in options and QUANTIZES.args[0]:
        pytest.skip(QUANTIZES.kwargs["reason"])
    if options == "--model.compile true" and not FULL:
        pytest.skip("compiling takes minutes; set FULL=1")
    if page.stem == "finetune_vision":
        task = recipe_jobs.job("vision/finetune")
    elif options.startswith("--trainer."):
        prepare("")
        task = "-c config.yaml"
    else:
        is_for_texts = options.split()[0] in answer(["fit", "-c", "llm/finetune", "--help"]).split()
        task = recipe_jobs.job("llm/finetune" if is_for_texts else "vision/finetune")
        for file in Path().glob("llama/config.json"):  # as long a context as the recipe's own model has
            file.write_text(json.dumps(json.loads(file.read_text()) | {"max_position_embeddings": 8192}))
    (job,) = jobs(f"dopt fit {task} {options}", page)
    run(job)


@pytest.mark.slow
def test_the_options_in_the_text_exist(tmp_path):
    helps = [hooks.commands(), forked.run([*DOPT, "fit", "--help"], tmp_path)]
    helps += [answer(["fit", "-c", recipe, "--help"]) for recipe in recipe_jobs.RECIPES]
    helps += [forked.run([*DOPT, "simulate", "slow_link", "--help"], tmp_path)]
    helps += [get_args_parser().format_help()]
    known = set(re.findall(r"--[\w.-]*\w", " ".join(helps)))
    known |= {f"--trainer.strategy.{name}" for name in inspect.signature(SiteStrategy).parameters}
    for page in guides.LINKED:
        named = " ".join(options for options in guides.options(page) if not is_for_a_recipe(options))
        assert set(re.findall(r"--[\w.-]+", named)) <= known, page.name


DDP = {"class_path": "lightning.pytorch.strategies.DDPStrategy", "init_args": {"process_group_backend": "gloo"}}


@pytest.mark.slow
@pytest.mark.usefixtures("_terminal")
@pytest.mark.parametrize("place", ["trainer_defaults", "config"])
@pytest.mark.parametrize("strategy", ["ddp_find_unused_parameters_true", DDP], ids=["name", "class"])
def test_the_line_for_lightning_cli_replaces_the_strategy_of_a_project(place, strategy):
    (line,) = [line for line in guides.in_shell_blocks(CONFIG) if line.startswith("python train.py fit")]
    defaults, parser = {"accelerator": "cpu", "devices": 2}, None
    if place == "config":
        Path("project.yaml").write_text(json.dumps({"trainer": {"strategy": strategy}}))
        parser = {"fit": {"default_config_files": ["project.yaml"]}}
    else:
        defaults["strategy"] = strategy
    Path("train.py").write_text(CLI_SCRIPT.format(defaults=defaults, parser=parser))
    forked.run([sys.executable, *shlex.split(line)[1:], *SHORT], Path.cwd())


@pytest.mark.slow
@pytest.mark.parametrize("page", [INSTALL, TUTORIAL], ids=lambda page: page.stem)
def test_the_package_installs_as_typed(page, tmp_path):
    """Without an index, and so without the requirements, which ``make wheel`` installs."""
    if Version(metadata.version("setuptools")) < Version("77"):
        pytest.skip("building without an index needs setuptools 77")
    if shutil.which("git", path=os.defpath) is None:
        tools.missing("needs the program git")
    origin, builder = tmp_path / "origin", tmp_path / "builder"
    for folder in ("lightning_dopt", "lightning_dopt_command", "recipes"):
        shutil.copytree(ROOT / folder, origin / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, origin)
    builder.mkdir()
    setuptools = metadata.distribution("setuptools")
    for name in {file.parts[0] for file in setuptools.files}:
        (builder / name).symlink_to(setuptools.locate_file(name))
    # The pip beside this interpreter would install into the tests' environment.
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "python3").symlink_to(Path(sys.executable).resolve())
    env = {"PATH": os.pathsep.join([str(programs), os.defpath]), "HOME": str(tmp_path), "PIP_REQUIRE_VIRTUALENV": "1"}
    env |= {"PYTHONPATH": str(builder), "PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_NO_DEPS": "1"}
    env |= {"PIP_NO_BUILD_ISOLATION": "0", "PIP_NO_COMPILE": "0"}  # for pip, 0 turns these two off

    lines = [line for line in guides.in_shell_blocks(page) + guides.outside_shell_blocks(page) if installs(page, line)]
    script = ["git init -q origin", "git -C origin add .", "git -C origin -c user.name=a -c user.email=a commit -qm a"]
    for line in lines:
        if line.startswith("git clone"):  # a page may begin again for another system
            script.append('cd "$(mktemp -d "$HOME/XXXXXX")"')
        # In a list with &&, only the last failure would end the script.
        script += line.replace("URL", f"file://localhost{origin}").split(" && ")
        if line.startswith("pip"):
            script += ['"$VIRTUAL_ENV/bin/dopt" recipes llm', '"$VIRTUAL_ENV/bin/pip" uninstall -qy lightning_dopt']
    done = subprocess.run(["sh", "-exc", "\n".join(script)], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    assert "llm/finetune" in done.stdout
