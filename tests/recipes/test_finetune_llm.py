"""``llm/finetune``: the loss over tokens, sites with their own files, resuming, and the command from start to export."""

from __future__ import annotations

import csv
import json
import os
import re
import signal
import sys
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.loggers import CSVLogger
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm.finetune.data import EXAMPLE
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization

import lightning_dopt as dopt
from lightning_dopt.cli import main
from tests.support import forked
from tests.support.tiny_lm import CausalLM, TextData, finetune, save_chats, save_model, tokenizer, transformers
from tests.support.trainer_tools import flat, on_ranks, trainer
from tests.support.versions import RESUMES, SPLIT_MODELS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_model(tmp_path_factory.mktemp("llama"))


@pytest.fixture(scope="module")
def gpt2(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save_model(tmp_path_factory.mktemp("gpt2"), "gpt2")


@pytest.fixture
def chats(tmp_path: Path) -> str:
    return save_chats(tmp_path / "chats.jsonl", range(40))


def mean_loss(model, split) -> torch.Tensor:
    """By the loss of ``transformers``, on each example alone and without padding."""
    total = 0
    for inputs, targets in (split[k] for k in range(len(split))):
        ids, labels = torch.cat([inputs, targets[-1:]]), torch.cat([torch.tensor([-100]), targets])
        total = total + model(ids[None], labels=labels[None]).loss * (targets != -100).sum()
    return total / split.targets.sum()


class Watch(Callback):
    """Keeps the prompts and the first gradient of training; sends SIGTERM to its process in one step."""

    def __init__(self, stop: int = -1) -> None:
        self.prompts, self.gradient, self.stop = [], {}, stop

    def on_train_batch_start(self, trainer, module, batch, index) -> None:
        self.prompts += [int(re.search(r"Say (\d+)", module.tokenizer.decode(row))[1]) for row in batch[0]]
        if trainer.global_step == self.stop:
            os.kill(os.getpid(), signal.SIGTERM)

    def on_before_optimizer_step(self, trainer, module, optimizer) -> None:
        named = module.model.named_parameters()
        self.gradient = self.gradient or {name: p.grad.clone() for name, p in named if p.grad is not None}


def test_tokens_count_alike_in_all_batches_microbatches_and_ranks(llama: str, tmp_path: Path) -> None:
    path = save_chats(tmp_path / "chats.jsonl", range(16))

    def job(rank):
        found = []
        for strategy, accumulate, checkpointing in (("ddp", 2, False), ("ddp", 2, True), ("pipeline", 4, False)):
            watch, model = Watch(), {"activation_checkpointing": checkpointing}
            options = {"callbacks": [watch], "accumulate_grad_batches": accumulate}
            module = finetune(llama, path, strategy, 2, model, {"val_fraction": 0.0}, **options)
            found.append(watch.gradient)
        model = transformers.AutoModelForCausalLM.from_pretrained(llama)
        mean_loss(model, module.trainer.datamodule.train).backward()
        return found, {name: p.grad for name, p in model.named_parameters()}

    for found, expected in on_ranks(job):
        for gradient in found:
            assert len(gradient) > 5
            torch.testing.assert_close(gradient, {name: expected[name] for name in gradient}, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("strategy", ["slow_link", "sharded"])
def test_sites_with_files_of_unequal_size(strategy: str, llama: str, tmp_path: Path) -> None:
    if strategy == "sharded":
        pytest.importorskip("torch", "2.6")
    numbers, val_numbers = (range(5), range(100, 123)), (range(200, 211), range(300, 301))

    def job(rank):
        path, val = save_chats(tmp_path / f"{rank}.jsonl", numbers[rank]), tmp_path / f"val{rank}.jsonl"
        watch, data = Watch(), {"val_path": save_chats(val, val_numbers[rank])}
        model = {"lr": 1e-12, "samples": 2, "sample_tokens": 2}
        made = finetune(llama, path, strategy, 2, model, data, callbacks=[watch]).trainer
        val = made.datamodule.val
        loss = mean_loss(transformers.AutoModelForCausalLM.from_pretrained(llama), val).item()
        return watch.prompts, dict(made.callback_metrics), loss, int(val.targets.sum())

    prompts, metrics, losses, tokens = zip(*on_ranks(job), strict=True)
    assert [set(seen) for seen in prompts] == [set(own) for own in numbers]
    loss = (losses[0] * tokens[0] + losses[1] * tokens[1]) / sum(tokens)
    assert abs(losses[0] - losses[1]) > 1e-3
    for logged in metrics:
        assert logged["val/loss"].item() == pytest.approx(loss, abs=1e-5)
        assert logged["val/perplexity"].log().item() == pytest.approx(loss, abs=1e-5)


def test_the_last_validation_is_of_the_model_after_the_last_round(llama: str, chats: str, tmp_path: Path) -> None:
    def job(rank):
        logger = CSVLogger(tmp_path, "", "")
        strategy = dopt.ReplicaStrategy(dopt.plans.diloco(2), last_round=True)
        module = finetune(llama, chats, strategy, 2, logger=logger, max_steps=3)
        return mean_loss(module.model, module.trainer.datamodule.val).item(), dict(module.trainer.callback_metrics)

    results = on_ranks(job)
    with (tmp_path / "metrics.csv").open() as file:
        before, final = (float(row["val/loss"]) for row in csv.DictReader(file) if row["val/loss"])
    assert before != pytest.approx(final, rel=1e-4)
    for loss, metrics in results:
        assert loss == pytest.approx(final, rel=1e-5) == metrics["val/loss"].item()


def test_equal_files_are_divided_and_a_bad_one_ends_all_ranks(llama: str, tmp_path: Path) -> None:
    def job(rank):
        path, watch = save_chats(tmp_path / f"{rank}.jsonl", range(18)), Watch()
        made = finetune(llama, path, "slow_link", 2, {"lr": None}, {"val_fraction": 0.02}, callbacks=[watch]).trainer
        assert (len(made.datamodule.train), len(made.datamodule.val)) == (16, 1)
        assert made.optimizers[0].defaults["lr"] == 1e-4
        with pytest.raises(ValueError, match=r"^rank 1 has --model.lr 0.2, not 0.1 as on rank 0"):
            finetune(llama, path, "slow_link", 2, {"lr": (0.1, 0.2)[rank]})
        Path(path).write_text(Path(path).read_text() + '{"prompt": "cut' * rank)
        with pytest.raises(ValueError, match=r"^rank 1: \S+1.jsonl, line 19, .*cut off"):
            finetune(llama, path, "slow_link", 2)
        return watch.prompts

    first, second = on_ranks(job)
    assert len(first) == len(second) == len({*first, *second}) / 2 == 8


@pytest.mark.parametrize(
    ("strategy", "kind", "lora"),
    [
        pytest.param("slow_link", "gpt2", 2, marks=pytest.mark.smoke),
        pytest.param("ddp", "llama", 0, marks=RESUMES),
        ("sharded", "gpt2", 2),
    ],
)
def test_sigterm_saves_and_the_same_run_continues_bit_for_bit(strategy, kind, lora, chats, tmp_path, request) -> None:
    name = request.getfixturevalue(kind)
    if strategy == "sharded":
        pytest.importorskip("torch", "2.6")

    batch = 1 if strategy == "slow_link" else 3  # overlapping rounds need more steps to agree on a stop

    def run(folder: str, stop: int = -1):
        torch.manual_seed(0)
        watch = Watch(stop)
        options = {"callbacks": [watch, LastCheckpoint(str(tmp_path / folder))], "max_epochs": 2, "ckpt_path": "last"}
        # Rounds that fit the link follow the clock, so two runs on a busy machine would differ.
        pinned = dopt.SlowLinkStrategy(bits=4) if strategy == "slow_link" else strategy
        module = finetune(name, chats, pinned, 2, {"lora": lora}, {"batch_size": batch}, limit_val_batches=1, **options)
        weights = [p.to_local() if hasattr(p, "to_local") else p for p in module.parameters()]
        return watch.prompts, torch.cat([p.detach().flatten() for p in weights])

    def stopped(rank):
        whole = run("whole")
        with pytest.raises(SystemExit):
            run("stopped", stop=3 if rank else -1)
        return whole

    # The tokens decide which rows are held out, and the last batch is filled.
    epoch = {"slow_link": 19, "ddp": 18, "sharded": 21}[strategy]
    whole = on_ranks(stopped)
    for (prompts, weights), (rest, resumed) in zip(whole, on_ranks(lambda rank: run("stopped")), strict=True):
        assert epoch < len(rest) < 2 * epoch == len(prompts)
        assert rest == prompts[-len(rest) :]
        assert torch.equal(resumed, weights)


def test_another_run_is_not_resumed(llama: str, gpt2: str, chats: str, tmp_path: Path) -> None:
    def run(name=llama, path=chats, lora=2, **data):
        options = {"callbacks": [LastCheckpoint(str(tmp_path))], "max_steps": 1, "limit_val_batches": 0}
        return finetune(name, path, model={"lora": lora}, data=data, ckpt_path="last", **options)

    trained = run()
    assert all(".lora_" in name for name in torch.load(tmp_path / "last.ckpt")["state_dict"])
    changes = {
        f"--model.name {llama}, not {gpt2}": {"name": gpt2},
        "--model.name": {"name": save_model(tmp_path / "other", seed=1)},
        "--model.lora 2, not 0": {"lora": 0},
        "--data.batch_size 4, not 2": {"batch_size": 2},
        "other training examples": {"path": save_chats(tmp_path / "more.jsonl", range(2, 42))},
    }
    for said, change in changes.items():
        with pytest.raises(
            ValueError, match=rf"last.ckpt comes from a run with {re.escape(said)}.*callbacks.dirpath.*\Z"
        ):
            run(**change)
    moved = run(save_model(tmp_path / "moved"), save_chats(tmp_path / "moved.jsonl", range(40)))
    assert torch.equal(flat(moved), flat(trained))
    module = CausalLM(llama, lora=2, lr=0.5)
    trainer("auto", 1).validate(module, TextData(chats), ckpt_path=tmp_path / "last.ckpt", verbose=False)
    assert torch.equal(flat(module), flat(trained))


def test_a_fit_follows_a_validation(llama: str, chats: str) -> None:
    module, data, made = CausalLM(llama, lr=0.01, samples=0), TextData(chats), trainer("auto", 1, max_steps=2)
    (before,) = made.validate(module, data, verbose=False)
    made.fit(module, data)
    assert made.callback_metrics["val/loss"] < before["val/loss"]


@SPLIT_MODELS
def test_a_model_that_is_not_causal_is_refused(tmp_path: Path) -> None:
    config = transformers.BertConfig(vocab_size=259, hidden_size=12, intermediate_size=8, num_hidden_layers=1)
    transformers.BertForMaskedLM(config).save_pretrained(tmp_path / "bert")
    tokenizer().save_pretrained(tmp_path / "bert")
    with pytest.raises(ValueError, match="would see the tokens that it predicts"):
        CausalLM(str(tmp_path / "bert"))


def test_a_pipeline_finds_the_blocks_of_other_layouts(gpt2: str, chats: str, tmp_path: Path) -> None:
    sizes = {"vocab_size": 259, "hidden_size": 12, "ffn_dim": 8, "num_hidden_layers": 1}
    transformers.OPTForCausalLM(transformers.OPTConfig(**sizes)).save_pretrained(tmp_path / "opt")
    tokenizer().save_pretrained(tmp_path / "opt")

    def job(rank):
        assert finetune(str(tmp_path / "opt"), chats, "pipeline", 2, max_steps=1).global_step == 1
        assert finetune(gpt2, chats, "pipeline", 2, {"lora": 2}, max_steps=1).global_step == 1

    on_ranks(job)


def test_bfloat16_weights_have_float32_adapters(llama: str, chats: str) -> None:
    model = {"lora": 2, "dtype": "bfloat16", "activation_checkpointing": True, "samples": 1, "sample_tokens": 2}
    module = finetune(llama, chats, model=model, precision="bf16-mixed", max_steps=2)
    assert {(p.requires_grad, p.dtype) for p in module.parameters()} == {(True, torch.float32), (False, torch.bfloat16)}
    assert all(p.abs().sum() > 0 for name, p in module.named_parameters() if "lora_B" in name)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--data.path none.jsonl", "data.path=none.jsonl: no such file"),
        ("--data.context 129", "takes at most 128 tokens"),
        ("--data.columns [q,a]", "line 1: --data.columns names 'q', 'a', but the columns are 'prompt', 'completion'"),
        ("--model.name ./none", "model.name=./none: no such folder"),
        ("--model.name .", "has no config.json"),
        ("--model.dtype bfloat16", "add --model.lora 8"),
    ],
)
def test_bad_input_is_refused_in_one_line(words, said, llama, chats, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sys.argv", ["dopt"])
    with pytest.raises(SystemExit, match="2"):
        main(["fit", "-c", "llm/finetune", "--model.name", llama, "--data.path", chats, *words.split()])
    assert re.match(rf"dopt fit: .*{re.escape(said)}", capsys.readouterr().err.splitlines()[-1])


@pytest.mark.pretrained
@pytest.mark.timeout(600)
def test_the_command_trains_a_pretrained_model_that_peft_loads(tmp_path: Path) -> None:
    import peft

    name, command = "distilbert/distilgpt2", [sys.executable, "-m", "lightning_dopt.cli"]
    lines = EXAMPLE.read_text().splitlines(keepends=True)
    (tmp_path / "chats.jsonl").write_text("".join(lines[:18]))
    options = f"--model.name {name} --model.lora 8 --data.path chats.jsonl --data.batch_size 1 --trainer.devices 2"
    short = "--trainer.max_epochs 1 --trainer.num_sanity_val_steps 0 --model.samples 1 --model.sample_tokens 4"
    said = forked.run([*command, "fit", "-c", "llm/finetune", *options.split(), *short.split()], tmp_path, timeout=500)
    sample = re.search(r"prompt: +(.+)\n +generated: (?s:.*)\n +reference: (.+) \.\.\.", said)
    chats = [json.loads(line)["messages"] for line in lines]
    assert {chat[0]["content"]: chat[1]["content"] for chat in chats}[sample[1]].startswith(sample[2])
    forked.run([*command, "export", "runs/llm_finetune/checkpoints/last.ckpt", "adapter"], tmp_path)

    model = transformers.AutoModelForCausalLM.from_pretrained(name)
    chat = [{"role": "user", "content": "Hi"}]
    exported = transformers.AutoTokenizer.from_pretrained(tmp_path / "adapter")
    assert exported.apply_chat_template(chat, add_generation_prompt=True, tokenize=False) == "User: Hi\nAssistant:"
    data = TextData(str(tmp_path / "chats.jsonl"))
    _, val = data._read(Tokenization(name, exported, 1024))
    with torch.no_grad():
        before = mean_loss(model, val).item()
        after = mean_loss(peft.PeftModel.from_pretrained(model, tmp_path / "adapter"), val).item()
    with (tmp_path / "runs/llm_finetune/version_0/metrics.csv").open() as file:
        *_, logged = (float(row["val/loss"]) for row in csv.DictReader(file) if row["val/loss"])
    assert after < before - 0.2
    assert after == pytest.approx(logged, rel=1e-4)
