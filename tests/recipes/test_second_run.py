"""A recipe is started again in the same folder with other options, and with those for speed."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, seed_everything

from lightning_dopt.cli import main
from lightning_dopt.export import KEY
from recipes.last_checkpoint import LastCheckpoint
from recipes.vision.pictures import PictureFolder
from tests.support.image_folders import encoded_images, tiny, write_shard
from tests.support.tiny_lm import save_model
from tests.support.trainer_tools import flat, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
IMAGES = (
    "fit -c vision/finetune --model.name test_vit --model.pretrained false --model.image_size 32 --data.batch_size 4 "
    "--trainer.accelerator cpu --trainer.max_steps 2"
)
CHATS = (
    "fit -c llm/finetune --model.name lm --model.samples 0 --data.path a.txt --data.context 16 --trainer.max_steps 2"
)
LOW_RANK = (
    "--trainer.callbacks+=lightning_dopt.callbacks.LowRank --trainer.callbacks.init random --trainer.callbacks.rank"
)
LAST = "runs/vision_finetune/checkpoints/last.ckpt"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    for number, (label, content) in enumerate(encoded_images(24)):
        Path("photos", label).mkdir(parents=True, exist_ok=True)
        Path("photos", label, f"{number}.png").write_bytes(content)


def dopt(line: str) -> None:
    main(line.split())


def refusal(line: str, capsys) -> str:
    capsys.readouterr()
    with pytest.raises(SystemExit):
        dopt(line)
    return capsys.readouterr().err.splitlines()[-1]


def saved(path: str = LAST) -> dict:
    return torch.load(path, weights_only=False)


def test_each_difference_is_named_with_both_ways_on(capsys) -> None:
    dopt(IMAGES)
    before = Path(LAST).read_bytes()
    cases = {
        "--model.lr 1e-5": ("--model.lr at its default, not 1e-05", "--allow_changes"),
        f"--model.seed 1 --ckpt_path {LAST}": ("--model.seed 0, not 1", "dopt export"),
        "--data.aa original": ("--data.aa", "--allow_changes"),
        "--trainer.strategy gossip": ("slow_link, not gossip", "--allow_changes"),
        "--trainer.gradient_clip_val 1": ("gradient_clip_val", "--allow_changes"),
        "--model.seed 1 --model.lr 1e-5 --allow_changes": ("--model.seed 0, not 1", "dopt export"),
        "--optimizer AdamW": ("--optimizer", "dopt export"),
        f"{LOW_RANK} 0.25 --allow_changes": ("LowRank", "dopt export"),
    }
    for options, parts in cases.items():
        line = refusal(f"{IMAGES} {options}", capsys)
        assert all(part in line for part in (*parts, "--name", LAST)), line
        assert len(line) < 300
    assert Path(LAST).read_bytes() == before
    dopt("export --merge runs/vision_finetune start")
    dopt(f"{IMAGES} --name next --model.name start --model.pretrained true {LOW_RANK} 0.25")
    assert saved("runs/next/checkpoints/last.ckpt")[KEY]["card"]["base"] == "local-dir:start"
    again = f"{IMAGES} --name next --model.name start --model.pretrained true"
    assert "rank 0.25, not 0.5" in refusal(f"{again} {LOW_RANK} 0.5", capsys)
    assert "LowRank, not without it" in refusal(again, capsys)


def test_a_named_checkpoint_continues_with_other_options() -> None:
    dopt(IMAGES)
    dopt(f"{IMAGES} --ckpt_path {LAST} --trainer.gradient_clip_val 1 --model.lr 1e-5 --trainer.max_steps 4")
    assert saved()["global_step"] == 4
    assert min(saved()["lr_schedulers"][0]["base_lrs"]) == 1e-5


def test_the_arguments_of_a_strategy_count_unless_they_follow_the_machines(capsys) -> None:
    line = f"{IMAGES} --trainer.strategy gossip --trainer.strategy.codec int8"
    dopt(line)
    assert "--trainer.strategy.sync_every at its default, not 7" in refusal(
        f"{line} --trainer.strategy.sync_every 7", capsys
    )
    dopt(f"{line} --trainer.strategy.process_group_backend gloo --trainer.max_steps 3")
    assert saved()[KEY]["card"]["options"]["--trainer.strategy.codec"] == "Int8"


@pytest.mark.parametrize(
    ("line", "run"), [(IMAGES, "vision_finetune"), (CHATS, "llm_finetune")], ids=["images", "texts"]
)
def test_allowed_changes_take_effect_and_the_card_has_both_values(line: str, run: str) -> None:
    save_model(Path("lm"))
    Path("a.txt").write_text(" ".join(map(str, range(400))))
    new = "--model.lr 1e-5 --model.weight_decay 0.5 --trainer.max_steps 5"
    dopt(f"{line} --model.lr 1e-2")
    dopt(f"{line} {new} --allow_changes")
    dopt(f"{line} {new} --name fresh")
    changed, fresh = (saved(f"runs/{name}/checkpoints/last.ckpt") for name in (run, "fresh"))
    assert changed["optimizer_states"][0]["param_groups"] == fresh["optimizer_states"][0]["param_groups"]
    assert changed["lr_schedulers"][0]["base_lrs"] == fresh["lr_schedulers"][0]["base_lrs"]
    dopt(f"{line} {new} --trainer.max_steps 6")
    options = saved(f"runs/{run}/checkpoints/last.ckpt")[KEY]["card"]["options"]
    assert options["--model.lr"] == 1e-5
    assert "--model.lr 0.01" in options["until step 2"]


def test_the_first_step_after_a_change_has_the_new_learning_rate() -> None:
    rates = {}

    class Note(Callback):
        def on_before_optimizer_step(self, trainer, module, optimizer) -> None:
            rates[module.lr, trainer.default_root_dir, trainer.global_step] = optimizer.param_groups[0]["lr"]

    for folder, lr, steps in (("a", 1e-2, 2), ("a", 1e-5, 4), ("b", 1e-5, 4)):
        made = trainer(
            "slow_link", 1, max_steps=steps, default_root_dir=folder, callbacks=[LastCheckpoint(folder), Note()]
        )
        module = tiny(lr=lr)
        module.allow_changes = True
        made.fit(module, PictureFolder("photos", batch_size=4), ckpt_path="last")
    resumed, fresh = (
        [rate for (lr, root, step), rate in rates.items() if root.endswith(name) and step > 1] for name in "ab"
    )
    assert resumed == fresh
    assert len(fresh) == 2


def test_the_folder_of_a_run_with_versions_is_exported(capsys) -> None:
    for steps in (1, 2):
        dopt(
            f"fit -c vision/mlp --trainer.devices 1 --trainer.max_steps {steps} --trainer.val_check_interval 1 --name a"
        )
    dopt("export runs/a model")
    said = capsys.readouterr()
    assert "model of step 2" in said.out
    assert "version_1" in said.err


@pytest.mark.parametrize("content", [b"{", b"[]", b"", b"\xff\xfe{\x00"])
def test_a_damaged_configuration_gets_one_line(content: bytes, capsys) -> None:
    save_model(Path("lm"))
    Path("lm/config.json").write_bytes(content)
    Path("a.txt").write_text("text")
    commands = [CHATS, f"{IMAGES} --model.name lm", "data -c vision/finetune --model.name lm", "test lm photos"]
    commands += ["chat lm --prompt a", "fit -c llm/pretrain --model.name lm", "fit -c llm/classify --model.name lm"]
    for command in commands:
        assert "config.json: is not" in refusal(command, capsys), command


class Layers(Callback):
    """Notes what the last convolution computes with."""

    def on_train_start(self, trainer, module) -> None:
        self.layer = module.model.layer4[0].conv2
        self.layer.register_forward_hook(lambda _, given, output: setattr(self, "output", output))


def test_bfloat16_and_channels_last_reach_the_layers_and_the_card() -> None:
    layers = Layers()
    made = trainer("slow_link", 1, max_steps=1, callbacks=[LastCheckpoint("a"), layers])
    made.fit(tiny(bf16=True, channels_last=True, image_size=64), PictureFolder("photos"))
    assert (layers.output.dtype, layers.layer.weight.dtype) == (torch.bfloat16, torch.float32)
    for tensor in (layers.output, layers.layer.weight):
        assert tensor.is_contiguous(memory_format=torch.channels_last)
        assert not tensor.is_contiguous()
    assert saved("a/last.ckpt")[KEY]["card"]["options"]["--trainer.precision"] == "bf16-mixed"
    dopt("export a/last.ckpt model")


def test_a_compiled_model_trains_alike_and_hands_over_gradients_block_by_block(monkeypatch) -> None:
    from functorch.compile import make_boxed_func
    from torch._dynamo.backends.common import aot_autograd

    events = []

    def backend(graph, inputs):
        def backward(graph, _):
            return make_boxed_func(lambda *given: (events.append("graph"), graph(*given))[1])

        return aot_autograd(fw_compiler=lambda graph, _: make_boxed_func(graph), bw_compiler=backward)(graph, inputs)

    class Gradients(Callback):
        def on_train_start(self, trainer, module) -> None:
            module.model.layer4[0].conv2.weight.register_post_accumulate_grad_hook(lambda _: events.append("gradient"))

    compile_module = torch.nn.Module.compile
    monkeypatch.setattr(torch.nn.Module, "compile", lambda module: compile_module(module, backend=backend))
    modules = [tiny(optimizer="sgd", compile=compiles) for compiles in (False, True)]
    for module in modules:
        events.clear()
        seed_everything(0)
        trainer("auto", 1, max_steps=1, limit_val_batches=0, callbacks=[Gradients()]).fit(
            module, PictureFolder("photos")
        )
    assert events == ["graph", "gradient", "graph", "graph", "graph"]
    assert list(modules[0].state_dict()) == list(modules[1].state_dict())
    torch.testing.assert_close(flat(modules[0]), flat(modules[1]))


@pytest.mark.parametrize(("first", "second"), [("gossip", "slow_link"), ("slow_link", "auto"), ("auto", "diloco")])
def test_a_run_on_shards_continues_under_another_strategy(first: str, second: str, capsys) -> None:
    write_shard(Path("train.tar"), encoded_images(24))
    line = f"{IMAGES} --data.path train.tar --data.cache cache --trainer.strategy"
    dopt(f"{line} {first}")
    assert "--allow_changes" in refusal(f"{line} {second} --trainer.max_steps 4", capsys)
    dopt(f"{line} {second} --trainer.max_steps 4 --allow_changes")
    checkpoint = saved()
    options = checkpoint[KEY]["card"]["options"]
    assert (options["--trainer.strategy"], options["until step 2"]) == (second, f"--trainer.strategy {first}")
    assert checkpoint["global_step"] == 4


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ("sharded", "gossip", "sharded, not gossip"),
        ("gossip", "sharded", "gossip, not sharded"),
        ("sharded", f"sharded {LOW_RANK} 0.25", "LowRank"),
    ],
)
def test_a_sharded_run_is_compared_before_it_is_loaded(first: str, second: str, said: str, capsys) -> None:
    dopt(f"{IMAGES} --trainer.strategy {first}")
    dopt(f"{IMAGES} --trainer.strategy {first} --trainer.max_steps 3")
    line = refusal(f"{IMAGES} --allow_changes --trainer.strategy {second}", capsys)
    assert all(part in line for part in (said, "--name", "dopt export", LAST))


def test_a_recipe_that_ends_before_its_first_validation_is_exported(capsys) -> None:
    dopt("fit -c vision/mlp --trainer.devices 1 --trainer.max_steps 2 --trainer.val_check_interval 5 --name a")
    capsys.readouterr()
    dopt("export runs/a model")
    assert "step 2" in capsys.readouterr().out
