"""``dopt export``: the library that a model is from loads the model that training ended with, under every strategy."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
from pathlib import Path

import fsspec
import numpy as np
import pytest
import torch
import yaml
from lightning.pytorch import LightningModule
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.callbacks import RestartPoints
from lightning_dopt.cli.export import export
from lightning_dopt.export import KEY, describe
from tests.support.tiny_lm import CHATML, finetune, logits, save_chats, save_model, transformers
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer

load_file = pytest.importorskip("safetensors.torch").load_file
pytestmark = pytest.mark.filterwarnings("ignore")


def run(*words) -> str:
    return export([str(word) for word in words])


def whole(module: nn.Module) -> dict[str, torch.Tensor]:
    return {k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in module.state_dict().items()}


def assert_equal(found, expected) -> None:
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "lora"),
    [("slow_link", 0), ("slow_link", 2), ("pipeline", 0), ("updates", 2), ("sharded", 0), ("sharded", 2)],
)
def test_language_models(strategy: str, lora: int, llama: str, tmp_path: Path) -> None:
    import peft

    if strategy == "sharded":
        pytest.importorskip("torch", "2.6")
    chats = save_chats(tmp_path / "chats.jsonl", range(20))

    def job(rank):
        made = {
            "updates": lambda: dopt.ZerothOrderStrategy(save="updates"),
            "slow_link": lambda: dopt.strategies.SlowLinkStrategy(2),
        }
        options = {"callbacks": [LastCheckpoint(str(tmp_path))], "limit_val_batches": 0}
        return whole(finetune(llama, chats, made.get(strategy, lambda: strategy)(), 2, {"lora": lora}, **options).model)

    trained = on_ranks(job)[0]
    Path(chats).unlink()
    run(tmp_path / "last.ckpt", tmp_path / "out")
    model = transformers.AutoModelForCausalLM.from_pretrained(llama if lora else tmp_path / "out")
    if lora:
        model = peft.PeftModel.from_pretrained(model, tmp_path / "out").get_base_model()
    assert_equal(model.state_dict(), trained)
    assert not torch.equal(logits(model), logits(transformers.AutoModelForCausalLM.from_pretrained(llama)))
    assert model.config.use_cache
    assert model.lm_head.weight is model.model.embed_tokens.weight
    assert transformers.AutoTokenizer.from_pretrained(tmp_path / "out").chat_template == CHATML


def test_a_custom_module_with_a_peft_model_that_also_trains_head_and_biases(tmp_path: Path) -> None:
    import peft

    def base():
        return transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "base")

    save_model(tmp_path / "base", "gpt2")
    model = peft.get_peft_model(base(), peft.LoraConfig(r=2, task_type="SEQ_CLS", bias="all"))
    for parameter in model.parameters():
        parameter.data += torch.rand_like(parameter) * parameter.requires_grad
    torch.save({"state_dict": model.state_dict(prefix="net."), KEY: describe(model, prefix="net.")}, tmp_path / "a")
    run(tmp_path / "a", tmp_path / "out")
    assert torch.equal(logits(peft.PeftModel.from_pretrained(base(), tmp_path / "out")), logits(model))


STRATEGIES = {
    "ddp": lambda: "ddp",
    "gossip": lambda: "gossip",
    "zeroth_order": lambda: "zeroth_order",
    "one_sharded_file": lambda: dopt.ShardedStrategy(save_distributed_checkpoint=False),
    "sharded_nodes": lambda: dopt.ShardedStrategy(node_size=2, between=dopt.plans.local_sgd(3)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_any_other_module(name: str, tmp_path: Path) -> None:
    if "sharded" in name:
        pytest.importorskip("torch", "2.6")
    size = 4 if name == "sharded_nodes" else 2

    def job(rank):
        module = Regressor()
        trainer(STRATEGIES[name](), size, max_epochs=1, callbacks=[LastCheckpoint(str(tmp_path))]).fit(
            module, regression()
        )
        return whole(module)

    trained, path = on_ranks(job, size)[0], tmp_path / "last.ckpt"
    fsspec.filesystem("memory").put(str(path), str(path), recursive=True)
    for folder, source in (("local", path), ("remote", f"memory://{path}")):
        run(source, tmp_path / folder)
        assert_equal(load_file(tmp_path / folder / "model.safetensors"), trained)
    if path.is_dir():
        (path / "__1_0.distcp").unlink()
        with pytest.raises(OSError, match=r"__1_0.distcp is missing: copy the shards of all nodes"):
            run(path, tmp_path / "none")


@pytest.mark.slow
def test_restart_points_give_the_mean_of_their_replicas(tmp_path: Path) -> None:
    def job(rank):
        module = Regressor()
        strategy = dopt.ReplicaStrategy(
            dopt.Sync(when=dopt.Every(2), what=dopt.Parameters("net.0.*")), evaluate="local"
        )
        trainer(strategy, max_epochs=1, enable_checkpointing=True, callbacks=[RestartPoints(str(tmp_path))]).fit(
            module, regression()
        )
        return whole(module)

    first, second = on_ranks(job)
    assert not torch.equal(first["net.2.weight"], second["net.2.weight"])
    assert "of step 4" in run(tmp_path / "last.ckpt", tmp_path / "out")
    mean = {name: (first[name] + second[name]) / 2 for name in first}
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), mean)
    next(tmp_path.rglob("00001-of-*")).unlink()
    with pytest.raises(OSError, match=r"00001-of-00002.replica is missing: .* from the node of rank 1$"):
        run(tmp_path / "last.ckpt", tmp_path / "none")
    (tmp_path / "last.ckpt").unlink()
    with pytest.raises(OSError, match=r"only files of its own ranks; export on the node of rank 0$"):
        run(tmp_path / "last.ckpt", tmp_path / "none")
    assert not (tmp_path / "none").exists()


class Plain(BoringModel):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


@pytest.mark.slow
def test_updates_are_replayed_on_the_module_of_the_configuration(tmp_path: Path) -> None:
    torch.manual_seed(3)
    module, config = Plain(), tmp_path / "config.yaml"
    trainer(dopt.ZerothOrderStrategy(save="updates"), 1, max_steps=2, callbacks=[LastCheckpoint(str(tmp_path))]).fit(
        module
    )
    with pytest.raises(ValueError, match="add --config"):
        run(tmp_path / "last.ckpt", tmp_path / "out")
    config.write_text(yaml.safe_dump({"seed_everything": 3, "model": {"class_path": f"{__name__}.Plain"}}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.environ", dict(os.environ))  # the seed is also written there
        run(tmp_path / "last.ckpt", tmp_path / "out", "--config", config)
    assert_equal(load_file(tmp_path / "out/model.safetensors"), module.state_dict())


@pytest.mark.parametrize("channels", [1, 3])
def test_timm_loads_weights_labels_and_preprocessing(channels: int, tmp_path: Path) -> None:
    timm = pytest.importorskip("timm", "1.0.26")
    arguments = {"layers": [1, 1, 1, 1], "channels": [8, 8, 8, 8]}
    model = timm.create_model("resnet18.a1_in1k", num_classes=2, in_chans=channels, **arguments)
    prepared = {"input_size": (channels, 40, 40), "mean": (0.3,) * channels, "std": (0.2,) * channels}
    about = {"kind": "timm", "prefix": "model.", "name": "resnet18.a1_in1k", "num_classes": 2, "in_chans": channels}
    about |= {"label_names": ["cat", "dog"], "pretrained_cfg": model.pretrained_cfg | prepared, "model_args": arguments}
    torch.save({"state_dict": model.state_dict(prefix="model.") | {"other": torch.ones(1)}, KEY: about}, tmp_path / "a")
    run(tmp_path / "a", tmp_path / "out")
    loaded = timm.create_model(f"local-dir:{tmp_path / 'out'}", pretrained=True)
    assert_equal(loaded.state_dict(), model.state_dict())
    assert loaded.pretrained_cfg["label_names"] == ["cat", "dog"]
    settings = timm.data.resolve_model_data_config(loaded)
    assert {name: tuple(settings[name]) for name in prepared} == prepared


class Tied(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.note = nn.Linear(3, 3), nn.Linear(3, 3), "new"
        self.second.weight = self.first.weight
        self.register_buffer("view", torch.rand(2, 3).T)

    def get_extra_state(self):
        return {"note": self.note}

    def set_extra_state(self, state) -> None:
        self.note = state["note"]


def test_the_printed_code_loads_tied_weights_and_other_entries(tmp_path: Path) -> None:
    saved, module = Tied(), Tied()
    saved.note = "saved"
    torch.save({"state_dict": saved.state_dict()}, tmp_path / "a")
    code = run(tmp_path / "a", tmp_path / "out").partition("load it with ")[2]
    exec(f"import safetensors.torch, torch; {code}", {"module": module})
    assert module.note == "saved"
    assert_equal({**module.state_dict(), "_extra_state": 0}, {**saved.state_dict(), "_extra_state": 0})


def test_nothing_in_the_folder_is_lost_unasked(tmp_path: Path) -> None:
    checkpoint, out = tmp_path / "a", tmp_path / "out"
    torch.save({"state_dict": {"w": torch.ones(1)}}, checkpoint)
    out.mkdir()
    for name in ("notes.txt", "adapter_config.json"):
        (out / name).write_text("mine")
    with pytest.raises(OSError, match=r"adapter_config.json exists: .*--overwrite$"):
        run(checkpoint, out)
    torch.save({"state_dict": {"w": torch.ones(1)}, KEY: {"kind": "keras"}}, tmp_path / "b")
    with pytest.raises(ValueError, match="has the kind 'keras'"):
        run(tmp_path / "b", out, "--overwrite")
    assert {file.name for file in out.iterdir()} == {"notes.txt", "adapter_config.json"}
    run(checkpoint, out, "--overwrite")
    assert {file.name for file in out.iterdir()} == {"notes.txt", "model.safetensors", "README.md"}


@pytest.mark.parametrize("failing", range(4))
def test_a_failed_overwrite_leaves_the_old_model(failing: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    out = tmp_path / "out"
    for name, value in (("old", 1.0), ("new", 2.0)):
        torch.save({"state_dict": {"w": torch.tensor(value), "note": name}}, tmp_path / name)
    run(tmp_path / "old", out)
    before = {file.name: file.read_bytes() for file in out.iterdir()}
    replace, calls = os.replace, itertools.count()

    def fails_once(source: Path, target: Path) -> None:
        if next(calls) == failing:
            raise OSError(errno.EIO, "Input/output error")
        replace(source, target)

    monkeypatch.setattr(os, "replace", fails_once)
    with pytest.raises(OSError, match=r"^cannot write .*out: .*Input/output error$"):
        run(tmp_path / "new", out, "--overwrite")
    assert {file.name: file.read_bytes() for file in out.iterdir()} == before


def test_a_full_disk_is_named_with_the_folder(tmp_path: Path) -> None:
    resource = pytest.importorskip("resource")
    torch.save({"state_dict": {"w": torch.ones(100_000)}}, tmp_path / "a")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, limits[1]))
    try:
        with pytest.raises(OSError, match=r"^cannot write .*out: .*File too large"):
            run(tmp_path / "a", tmp_path / "out")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.skipif(os.name == "nt", reason="Windows has no such names")
def test_the_name_of_the_folder_is_no_markup_in_the_card(tmp_path: Path) -> None:
    torch.save({"state_dict": {"w": torch.ones(1)}}, tmp_path / "a")
    run(tmp_path / "a", tmp_path / "<b>model")
    assert "# `<b>model`\n" in (tmp_path / "<b>model/README.md").read_text()


def test_plain_hyperparameters_need_no_trust(tmp_path: Path) -> None:
    settings = {"folder": Path("data"), "rate": np.float64(0.1)}
    torch.save({"state_dict": {"w": torch.ones(1)}, "hyper_parameters": settings}, tmp_path / "a")
    run(tmp_path / "a", tmp_path / "out")
    assert list(load_file(tmp_path / "out/model.safetensors")) == ["w"]


def test_what_is_no_checkpoint_is_refused_in_one_line(tmp_path: Path) -> None:
    torch.save({"w": torch.ones(1)}, tmp_path / "weights.ckpt")
    torch.save({"state_dict": {"w": torch.ones(1)}, "hyper_parameters": nn.ReLU()}, tmp_path / "objects")
    (tmp_path / "cut").write_bytes((tmp_path / "objects").read_bytes()[:-30])
    shutil.copy(__file__, tmp_path / "text")
    said = {
        "none": "no such file",
        "weights.ckpt": "has no 'state_dict'",
        "objects": "add --trust",
        "cut": "its end is missing",
        "text": "checkpoint",
        "": "is a folder, not a checkpoint: take .*weights.ckpt",
    }
    for name, cause in said.items():
        with pytest.raises((ValueError, OSError), match=rf"^.*{cause}.*\Z"):
            run(tmp_path / name, tmp_path / "out")
    run(tmp_path / "objects", tmp_path / "out", "--trust")
    assert list(load_file(tmp_path / "out/model.safetensors")) == ["w"]
