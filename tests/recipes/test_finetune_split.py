"""``llm/finetune_split``: each rank loads its own layers, and trains, resumes and exports as one machine does."""

from __future__ import annotations

import io
import json
import multiprocessing
import os
import re
import shutil
from contextlib import nullcontext, redirect_stdout
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint

import lightning_dopt as dopt
from lightning_dopt.export import adapters, export_checkpoint
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.strategies.pipeline import own_stages
from lightning_dopt.strategies.pipeline.absent import is_absent
from lightning_dopt.strategies.pipeline.runtime import Direct
from lightning_dopt.strategies.pipeline.runtime.activations import Activations
from lightning_dopt.strategies.pipeline.runtime.found import find_family
from tests.support import recipe_jobs
from tests.support.decoders import FAMILIES, decoder
from tests.support.own_disks import Nodes
from tests.support.tiny_lm import CausalLM, TextData, finetune, logits, save_chats, tokenizer
from tests.support.trainer_tools import on_ranks, trainer
from tests.support.versions import SPLIT_MODELS

memory = pytest.importorskip("lightning_dopt.recipes.llm.finetune.memory")
speeds = pytest.importorskip("lightning_dopt.recipes.llm.finetune.speeds")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore"), SPLIT_MODELS]
MIDDLE = ["model.layers.2"]


@pytest.fixture
def chats(tmp_path: Path) -> str:
    return save_chats(tmp_path / "chats.jsonl", range(20))


@pytest.fixture(autouse=True)
def _equal_speeds(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    measure = speeds.device_speed
    monkeypatch.setattr(speeds, "device_speed", lambda *args: min(measure(*args), 1.0))


def save(folder: Path, kind: str = "llama", **changes) -> str:
    decoder(kind, **changes).save_pretrained(folder, max_shard_size="12KB")
    tokenizer().save_pretrained(folder)
    return str(folder)


def split(name, chats, model=(), at=None, ranks=2, **options):
    strategy = dopt.PipelineStrategy(at, "eager_1f1b")
    return finetune(
        name, chats, strategy, ranks, {"split": True, "lora": 2, **dict(model)}, **{"max_steps": 2, **options}
    )


def losses(module) -> list[float]:
    return [module.trainer.callback_metrics[name].item() for name in ("train/loss", "val/loss")]


def held(module) -> dict[str, torch.Tensor]:
    return {name: p.detach() for name, p in module.model.named_parameters() if not is_absent(p)}


def assert_equals_one_machine(name: str, chats: str, model: dict, ranks: int = 2, tolerance: float = 1e-4) -> None:
    one = finetune(name, chats, model=model, max_steps=2)

    def job(rank):
        module = split(name, chats, model, ranks=ranks, callbacks=[LastCheckpoint("run")])
        return losses(module), module._pretrained, set(module.trainer.strategy.ledger.entries)

    for found, checksum, messages in on_ranks(job, ranks):
        assert found == pytest.approx(losses(one), rel=tolerance)
        assert checksum == one._pretrained
        assert not messages & {"outputs", "tied gradients"}
    hidden = shutil.move(name, "hidden")
    export_checkpoint("run/last.ckpt", "out")
    shutil.move(hidden, name)
    exported = adapters.load(Path("out")) if model["lora"] else causal_lm.load("out")
    assert logits(exported).dist(logits(one.model)) < 10 * tolerance * logits(one.model).norm()


@pytest.mark.parametrize("kind", FAMILIES)
def test_lora_equals_one_machine(kind: str, chats: str, tmp_path: Path) -> None:
    assert_equals_one_machine(save(tmp_path / "model", kind), chats, {"lora": 2})


def test_all_weights_on_three_ranks_equal_one_machine(chats: str, tmp_path: Path) -> None:
    model = {"lora": 0, "activation_checkpointing": True}
    assert_equals_one_machine(save(tmp_path / "model", "mistral"), chats, model, ranks=3)


@pytest.mark.parametrize(("kind", "dtype"), [("qwen2", "bfloat16"), ("gpt2", "float32"), ("llama", "stored")])
def test_qlora_equals_one_machine(kind: str, dtype: str, chats: str, tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes")
    name = save(tmp_path / "model", kind)
    model = {"lora": 2, "quantize": 4, "dtype": dtype}
    if dtype == "stored":
        causal_lm.load(name, quantize=4).save_pretrained(tmp_path / "stored")
        name = str(tmp_path / "stored")
        tokenizer().save_pretrained(name)
        model = {"lora": 2}
    assert_equals_one_machine(name, chats, model, tolerance=1e-2 if dtype == "bfloat16" else 1e-4)


def test_a_rank_needs_only_the_files_of_its_layers(chats: str, tmp_path: Path) -> None:
    name = save(tmp_path / "model", "mistral")
    file_of = json.loads(Path(name, "model.safetensors.index.json").read_text())["weight_map"]

    def job(rank):
        own = {key for key in file_of if bool(re.search(r"embed|layers\.[01]", key)) == (rank == 0)}
        others = set(file_of.values()) - {file_of[key] for key in own}
        assert others
        shutil.copytree(name, f"copy{rank}", ignore=lambda *_: others)
        module = split(f"copy{rank}", chats, {"lora": 0}, MIDDLE)
        assert set(held(module)) == own

    on_ranks(job)


class KeepStep2(Callback):
    """Copies the checkpoint that a machine would find after a kill."""

    def on_train_batch_start(self, trainer, *_) -> None:
        if trainer.global_step == 2:
            shutil.copytree("run", "killed")


@pytest.mark.parametrize("lora", [0, 2])
def test_a_run_resumes_exactly_from_own_disks_with_its_cut(lora: int, chats: str, tmp_path: Path, monkeypatch) -> None:
    name = save(tmp_path / "model", "gpt2", resid_pdrop=0.1, hidden_size=128)
    monkeypatch.setattr(own_stages, "FEW_WEIGHTS", 0)
    nodes = Nodes(tmp_path)

    def job(rank):
        os.chdir(nodes.place)
        callbacks = [KeepStep2(), LastCheckpoint("run", 2)]
        whole = split(
            name, chats, {"lora": lora}, ["transformer.h.3"], 1, num_nodes=2, max_steps=3, callbacks=callbacks
        )
        whole.trainer.save_checkpoint("again.ckpt")
        ledger = whole.trainer.strategy.ledger
        trained = sum(p.nbytes for p in whole.parameters() if p.requires_grad and not is_absent(p))
        # Adapters are sent for steps 2 and 3, and all weights once. Optimizer states and frozen weights are not sent.
        weights = rank * trained * (2 if lora else 1)
        assert weights < ledger.total - ledger.bytes < weights + 500_000
        assert "tied gradients" not in ledger.entries
        if rank == 0 and not lora:
            with pytest.raises(ValueError, match=r"stay on their machines .* --trainer.max_steps 3$"):
                export_checkpoint("killed/last.ckpt", "out")
        options = {
            "ranks": 1,
            "num_nodes": 2,
            "max_steps": 3,
            "callbacks": [LastCheckpoint("killed")],
            "ckpt_path": "last",
        }
        resumed = split(name, chats, {"lora": lora}, **options)
        torch.testing.assert_close(held(resumed), held(whole), rtol=0, atol=0)
        return held(resumed)

    first, second = nodes.run(job)
    path = tmp_path / "disk0/killed/last.ckpt"
    export_checkpoint(path, "out")
    exported = adapters.load(Path("out")).get_base_model() if lora else causal_lm.load("out")
    torch.testing.assert_close(dict(exported.named_parameters()), first | second, rtol=0, atol=0)
    with pytest.raises(ValueError, match=r"comes from a run with --model\.split true"):
        finetune(name, chats, model={"lora": lora}, ckpt_path=path)

    def alone(rank):
        with pytest.raises(ValueError, match="is split over 2 ranks, and this run has 1 rank"):
            split(name, chats, {"lora": lora}, ranks=1, ckpt_path=path)

    on_ranks(alone, 1)


def test_the_cut_follows_memory_and_speed(chats: str, tmp_path: Path, monkeypatch) -> None:
    name = save(tmp_path / "model", num_hidden_layers=12)

    def job(rank):
        def first_of_rank_1(speed, memory_gb):
            monkeypatch.setattr(speeds, "device_speed", lambda *_: speed[rank])
            return split(name, chats, {"memory_gb": memory_gb[rank]}, max_steps=0).stage_loader.bounds[1]

        assert first_of_rank_1((1, 1), (1, 1)) in (5, 6)
        assert first_of_rank_1((5, 1), (1, 1)) in (10, 11)
        assert first_of_rank_1((5, 1), (0.0005, 1)) == 1

    on_ranks(job)


def test_micro_batches_travel_while_their_receiver_computes(chats: str, tmp_path: Path) -> None:
    """Rank 1 stays in its first micro-batch until rank 0 has delivered two, and has begun the third."""
    name = save(tmp_path / "model")
    delivered = multiprocessing.get_context("fork").Event()

    class Hold(Callback):
        calls = 0

        def on_train_start(self, trainer, module) -> None:
            def hook(*_) -> None:
                self.calls += 1
                if trainer.global_rank:
                    assert delivered.wait(30)
                elif self.calls == 3:
                    trainer.strategy.pipeline.p2p.finish()
                    delivered.set()

            module.model.model.layers[2 * trainer.global_rank].register_forward_pre_hook(hook)

    on_ranks(lambda rank: split(name, chats, at=MIDDLE, callbacks=[Hold()]).global_step)
    assert delivered.is_set()


def test_validation_takes_its_own_link(chats: str, tmp_path: Path) -> None:
    name = save(tmp_path / "model")

    def validate(link):
        made = trainer(dopt.PipelineStrategy(evaluation_link=link), 2)
        (metrics,) = made.validate(CausalLM(name, split=True), TextData(chats), verbose=False)
        return metrics["val/loss"], made.strategy.pipeline.ledger.entries["evaluation"].bytes

    ((exact, all_bytes), (rounded, fewer)), _ = on_ranks(lambda rank: [validate(None), validate(Direct(dopt.Int8()))])
    assert rounded == pytest.approx(exact, rel=1e-2)
    assert fewer == pytest.approx(all_bytes / 4, rel=0.05)


def test_what_cannot_work_is_refused_on_all_ranks(chats: str, tmp_path: Path) -> None:
    name, other, damaged = (save(tmp_path / f"{k}", seed=k) for k in range(3))
    file = max(Path(damaged).glob("*.safetensors"))
    file.write_bytes(file.read_bytes()[:-1])
    # It has no weights, so the refusal must come before they are read.
    with torch.device("meta"):
        decoder("llama", hidden_size=4096, intermediate_size=16384).config.save_pretrained("large")
    tokenizer().save_pretrained("large")

    def job(rank):
        with pytest.raises(
            ValueError, match=r"rank 1 \(cpu\) needs about 2\.\d+ GB for layers 2 to 3, and has 1 GB free"
        ):
            split("large", chats, {"memory_gb": 1})
        with pytest.raises(ValueError, match="differs between the machines"):
            split((name, other)[rank], chats)
        with pytest.raises(ValueError, match="different models or adapters"):
            split((name, "large")[rank], chats)
        with pytest.raises(ValueError, match=r"^rank 1: .*safetensors is damaged or incomplete"):
            split((name, damaged)[rank], chats)
        with pytest.raises(ValueError, match=r"must name layers in order, from model\.layers\.1 to"):
            split(name, chats, at=["lm_head"])
        with pytest.raises(ValueError, match="needs a pipeline"):
            finetune(name, chats, "slow_link", 2, {"split": True})

    on_ranks(job)


def test_the_command_prints_its_cut_and_the_speed_of_the_link(chats: str, tmp_path: Path) -> None:
    options = (
        f"--model.name {save(tmp_path / 'model')} --data.path {chats} --trainer.accelerator cpu --trainer.max_steps 3"
    )

    def job(rank):
        with redirect_stdout(io.StringIO()) as output:
            recipe_jobs.dopt(f"fit -c llm/finetune_split {options} --trainer.devices 2")
        return output.getvalue()

    said, _ = on_ranks(job)
    assert re.search(
        r"rank 1 \(cpu\) needs about .* for layers 2 to 3(?s:.*)link allows about [\d,.]+ tokens a second", said
    )
    before, after = map(float, re.search(r"val/loss +(\S+) -> (\S+)", said).groups())
    assert after < before
    recipe_jobs.dopt("export runs/llm_finetune_split adapter")
    assert Path("adapter/adapter_model.safetensors").exists()


def test_one_machine_names_the_split_if_the_model_does_not_fit(chats: str, tmp_path: Path, monkeypatch) -> None:
    name = save(tmp_path / "model")

    class Allocate(Callback):
        def on_train_start(self, *_) -> None:
            torch.empty(1 << 58)

    with pytest.raises(RuntimeError, match=r"\nOut of memory: lower --data.batch_size .*llm/finetune_split`$"):
        finetune(name, chats, callbacks=[Allocate()])

    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    monkeypatch.setattr(memory, "_free_with_swap", memory.free_bytes)
    monkeypatch.setattr(memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(memory, "_OWN_CGROUPS", tmp_path / "cgroup")
    Path("cgroup").write_text("0::/job/step\n")
    Path("job").mkdir()
    Path("job/memory.stat").write_text("anon 1000\nfile 50000\n")
    Path("job/memory.max").write_text("101000\n")
    with pytest.warns(UserWarning, match="and 100 kB are free; .*llm/finetune_split"):
        finetune(name, chats, max_steps=1)
    Path("job/memory.max").write_text("11000\n")
    with pytest.raises(ValueError, match=r"need 54.02 kB, and 10 kB of memory are free; .*llm/finetune_split"):
        CausalLM(name)


EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}


@pytest.mark.parametrize(
    ("kind", "sizes"), [("smollm3", {}), ("qwen3_moe", EXPERTS), ("granite", {"logits_scaling": 2})]
)
def test_an_unknown_family_is_cut_as_llama_with_the_weights_that_transformers_loads(
    kind, sizes, chats, tmp_path
) -> None:
    model = {"lora": 2, "lora_targets": ["q_proj", "v_proj"]}
    assert_equals_one_machine(save(tmp_path / "model", kind, **sizes), chats, model)


def test_a_family_that_passes_more_than_the_hidden_state_is_refused(tmp_path: Path, monkeypatch) -> None:
    name = save(tmp_path / "model", "olmo2")
    body = type(decoder("olmo2").model)
    forward = body.forward

    def with_skip_connection(self, *args, **options):
        seen = []
        first = self.layers[0].register_forward_hook(lambda *values: seen.append(values[-1]))
        last = self.norm.register_forward_pre_hook(lambda _, inputs: inputs[0] * seen[0])
        with first, last:
            return forward(self, *args, **options)

    monkeypatch.setattr(body, "forward", with_skip_connection)
    with pytest.raises(ValueError, match=r"Olmo2ForCausalLM.*sharded"):
        CausalLM(name, split=True)


@pytest.mark.parametrize(("kind", "changes"), [("llama", {}), ("gpt2", {"attn_pdrop": 0.1})])
def test_short_rows_tell_what_a_block_keeps_of_long_ones(kind: str, changes: dict) -> None:

    model = decoder(kind, max_position_embeddings=512, use_cache=False, **changes).train()
    family = find_family(model)
    planned = Activations(model, family, torch.device("cpu"), nullcontext).of_block(1, 2, 512)
    saved = {}
    hooks = torch.autograd.graph.saved_tensors_hooks(
        lambda tensor: saved.setdefault(tensor.untyped_storage().data_ptr(), tensor).detach(), lambda tensor: tensor
    )
    block = model.get_submodule(family.blocks)[1]
    block.register_forward_pre_hook(lambda *_: hooks.__enter__())
    block.register_forward_hook(lambda *_: hooks.__exit__())
    model(torch.ones(2, 512, dtype=torch.int64))
    assert planned == pytest.approx(sum(tensor.untyped_storage().nbytes() for tensor in saved.values()), rel=0.05)


def test_bfloat16_equals_one_machine(chats: str, tmp_path: Path) -> None:
    name = save(tmp_path / "model")
    exact, rounded = (
        losses(finetune(name, chats, model={"lora": 2, "bf16": bf16}, max_steps=1))[0] for bf16 in (False, True)
    )
    for found in on_ranks(lambda rank: losses(split(name, chats, {"bf16": True}, max_steps=1))[0]):
        assert abs(found - rounded) < abs(exact - rounded) / 2


@pytest.mark.parametrize("lora", [0, 2])
def test_adapters_outlast_the_disk_of_a_machine(lora: int, chats: str, tmp_path: Path, monkeypatch) -> None:
    name = save(tmp_path / "model", hidden_size=128)
    monkeypatch.setattr(own_stages, "FEW_WEIGHTS", 0)
    nodes = Nodes(tmp_path)
    options = {"ranks": 1, "num_nodes": 2, "max_steps": 3, "ckpt_path": "last"}

    class Start(Callback):
        def on_train_start(self, trainer, module) -> None:
            self.step, self.weights = trainer.global_step, {name: p.clone() for name, p in held(module).items()}

    def job(rank):
        os.chdir(nodes.place)
        split(name, chats, {"lora": lora}, MIDDLE, callbacks=[KeepStep2(), LastCheckpoint("run", 2)], **options)
        kept = Start()
        shutil.copytree("killed", "copy")
        split(name, chats, {"lora": lora}, callbacks=[kept, LastCheckpoint("copy")], **options)
        if rank:
            shutil.rmtree("killed")
        with pytest.raises(FileNotFoundError, match=r"move \S+last\.ckpt\.replicas away"):
            split(name, chats, {"lora": lora}, callbacks=[LastCheckpoint("killed")], **options)
        shutil.rmtree("killed/last.ckpt.replicas", ignore_errors=True)
        lost = Start()
        with nullcontext() if lora else pytest.raises(ValueError, match="restore it"):
            split(name, chats, {"lora": lora}, callbacks=[lost, LastCheckpoint("killed")], **options)
            assert lost.step == 2
            torch.testing.assert_close(lost.weights, kept.weights, rtol=0, atol=0)

    nodes.run(job)
