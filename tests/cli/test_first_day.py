"""What goes wrong on a user's first day with a GPU, and the way out."""

import sys

import pytest
import torch
from lightning.pytorch import seed_everything

from lightning_dopt.cli import main
from lightning_dopt_command.hosted import child
from lightning_dopt_command.store import log, progress
from lightning_dopt_command.store.host import false_start
from tests.support.hosted_commands import ROOT, machines, python  # noqa: F401
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, regression

pytest.importorskip("aiohttp")

TOO_LARGE = """
import torch
from lightning.pytorch import Trainer
from tests.support.trainer_tools import Regressor, regression

class Large(Regressor):
    def training_step(self, *args):
        if "--freeze" not in sys.argv:
            raise torch.cuda.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
        return super().training_step(*args)

count()
model = Large()
next(model.parameters()).requires_grad_("--freeze" not in sys.argv)
Trainer(strategy="slow_link", max_steps=8, logger=False, enable_checkpointing=False).fit(model, regression())
"""


@pytest.mark.slow
def test_after_out_of_memory_the_advice_stands_last_and_works_with_the_same_invitation(machines):  # noqa: F811
    with_torch = {"PYTHONPATH": str(ROOT)}
    first = machines.host(*python(TOO_LARGE), variables=with_torch)
    assert first.status() != 0
    assert (machines.folder / "a" / "starts").read_text() == "."
    assert "lower the batch size or train fewer weights" in first.said.splitlines()[-1]

    invitation = machines.word()
    second = machines.host(*python(TOO_LARGE), "--freeze", variables=with_torch)
    assert second.status() == 0, second.said
    assert machines.word() == invitation


@pytest.mark.parametrize(
    ("files", "is_removed"),
    [
        ([progress.FIRST_STEPS], True),
        ([], False),
        ([progress.FIRST_STEPS, "objects/rounds/0000000002"], False),
        ([progress.FIRST_STEPS, "objects/names/other"], False),
        ([progress.FIRST_STEPS, progress.LACKED_MEMORY, "objects/names/other"], True),
    ],
)
def test_only_a_run_without_work_is_removed(tmp_path, files, is_removed):
    of_the_run = [log.RUN, log.MODEL, log.FOUNDER, "rounds/0000000000", "names/host"]
    for name in [*(f"objects/{key}" for key in of_the_run), *files]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert false_start.remove(tmp_path) == is_removed
    left = [key for key in of_the_run if (tmp_path / "objects" / key).exists()]
    assert left == ([log.FOUNDER] if is_removed else of_the_run)


@pytest.mark.slow
def test_a_machine_that_compiles_its_layers_has_the_model_of_one_that_does_not(tmp_path):
    def script(machine):
        seed_everything(0)
        model = Regressor()
        name, layers = next(model.named_children())
        if machine.number:
            setattr(model, name, torch.compile(layers, backend="eager"))
        machine.trainer(max_steps=16).fit(model, regression())
        return torch.nn.utils.parameters_to_vector(model.parameters()).detach()

    plain, compiled = hosted(script, tmp_path)
    assert torch.equal(plain.result, compiled.result)


def test_a_program_is_found_beside_the_launcher_without_an_activated_environment(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert child.program("dopt").startswith(sys.prefix)


@pytest.mark.slow
def test_status_says_that_a_host_has_ended_before_training(machines, capsys):  # noqa: F811
    assert machines.host("--restarts", 0, *python("sys.exit(3)")).status() == 3
    main(["status", "a"])
    assert "The host has ended before training began" in capsys.readouterr().out


def test_copies_of_two_recipes_with_one_name_lie_side_by_side(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    main(["recipes", "copy", "llm/finetune"])
    main(["recipes", "copy", "vision/finetune"])
    assert "dopt fit -c vision_finetune.yaml" in capsys.readouterr().out
    assert (tmp_path / "finetune.yaml").read_bytes() != (tmp_path / "vision_finetune.yaml").read_bytes()
