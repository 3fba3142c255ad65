"""The YAML that the package ships and that the manual shows, under a ``LightningCLI`` without any of our additions."""

import re
import shlex
from pathlib import Path

import pytest
import yaml
from lightning.pytorch import LightningModule
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_dopt_command import recipes
from tests.support.command import command
from tests.support.recipe_jobs import job

DOCS = Path(__file__).parents[2] / "docs"
pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class TrainerOnly(LightningCLI):
    """Checks all options, and creates the Trainer. Some models have billions of weights."""

    def add_arguments_to_parser(self, parser):
        parser.add_argument("--ckpt_path")

    def instantiate_classes(self):
        self.config.model = self.config.data = None
        super().instantiate_classes()


@pytest.mark.slow
def test_every_shipped_file_and_every_block_of_the_manual():
    files = list(recipes.files().values())
    for page in DOCS.rglob("*.md"):
        for block in re.findall(r"```yaml\n(trainer:.*?)```", page.read_text(), re.DOTALL):
            files.append(Path(f"{page.stem}{len(files)}.yaml"))
            files[-1].write_text(yaml.dump({"model": f"{BoringModel.__module__}.BoringModel"} | yaml.safe_load(block)))
    for file in files:
        print(file)
        made = TrainerOnly(args=["-c", str(file), "--trainer.accelerator=cpu"], run=False)
        given = yaml.safe_load(file.read_text())["trainer"].get("strategy")
        if isinstance(given, dict):
            assert given["class_path"].endswith(type(made.trainer.strategy).__name__)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["vision/finetune", "llm/classify", "llm/finetune"])
def test_a_recipe_trains_and_is_tested(recipe):
    words = recipes.with_files(shlex.split(job(recipe).removesuffix("--name a")))
    options = {"model_class": LightningModule, "subclass_mode_model": True}
    assert LightningCLI(args=["fit", *words, "--trainer.max_steps=2"], **options).trainer.global_step == 2
    tested = LightningCLI(args=["test", *words], **options).trainer
    assert tested.ckpt_path.endswith("last.ckpt")
    assert tested.callback_metrics["test/loss"] > 0


@pytest.mark.slow
def test_the_line_for_a_project_without_an_import():
    guide = (DOCS / "guides" / "add_to_project.md").read_text()
    (options,) = re.findall(r"^python train.py fit (.*)", guide, re.MULTILINE)
    made = LightningCLI(BoringModel, run=False, args=shlex.split(options))
    assert type(made.trainer.strategy).__name__ == "SlowLinkStrategy"


@pytest.mark.slow
def test_the_forms_that_the_guide_compares():
    guide = (DOCS / "guides" / "lightning_cli.md").read_text()
    rows = re.findall(r"^\| `(--trainer.*?)` \| `(--trainer.*?)` \|", guide, re.MULTILINE)
    assert len(rows) >= 4
    for short, plain in rows:
        with pytest.raises((SystemExit, ValueError)):
            LightningCLI(BoringModel, run=False, args=shlex.split(short))
        strategy = LightningCLI(BoringModel, run=False, args=shlex.split(plain)).trainer.strategy
        expected = command(shlex.split(short)).trainer.strategy
        assert (type(strategy), strategy.plan) == (type(expected), expected.plan)
