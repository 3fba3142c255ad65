"""``attach_trainer`` with the Trainer of transformers, and with TRL's."""

from __future__ import annotations

import os
import shutil
import signal
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.cli import main
from tests.loops.jobs import JOBS, Job, at_site, collectives, half_as_fast, said
from tests.support.hugging_face import QUIET, WORDS, make
from tests.support.hugging_face import pretrained as pretrained
from tests.support.own_disks import Nodes
from tests.support.real_sites import in_forks
from tests.support.trainer_tools import adam, flat, on_ranks

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
trl = pytest.importorskip("trl")

import datasets  # noqa: E402
import peft  # noqa: E402
import transformers  # noqa: E402
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, scope="module")
def _offline():
    with mock.patch.dict(os.environ, HF_HUB_OFFLINE="1", HF_ENDPOINT="http://127.0.0.1:9", CI="1"):  # TRL reads CI
        yield


def as_torchrun():
    size, rank = str(dist.get_world_size()), str(dist.get_rank())
    os.environ.update(RANK=rank, WORLD_SIZE=size, LOCAL_WORLD_SIZE=size, MASTER_ADDR="127.0.0.1", MASTER_PORT="9")
    datasets.disable_progress_bars()


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def trained(trainer, plan, resume=None, **options):
    dopt.attach_trainer(trainer, plan, **options)
    trainer.train(resume_from_checkpoint=resume)
    return flat(trainer.model)


HERE = {name: job for name, job in JOBS.items() if not job.fp16} | {
    "float16, local steps": Job(plans.slow_link(4), fp16=True),
    "float16, gradients": Job("compressed_ddp", fp16=True),
}


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")

    def jobs(rank):
        expected = {name: job.expected(rank) for name, job in HERE.items()}
        as_torchrun()
        found = {name: (expected[name], trained(make(job, rank, folder), job.plan)) for name, job in HERE.items()}
        stream = trained(make(JOBS["diloco"], rank, folder, wrap=Stream), JOBS["diloco"].plan)
        return found | {"stream": (expected["diloco"], stream)}

    return on_ranks(jobs, timeout=100)


@pytest.mark.parametrize("name", [*HERE, "stream"])
def test_it_ends_at_the_weights_of_lightnings_trainer(results, name):
    assert all(torch.equal(*found[name]) for found in results)


@pytest.mark.parametrize(
    ("name", "plan"),
    [(None, plans.slow_link(4, within=2)), ("gossip", plans.gossip(order="awc").across_machines(2))],
    ids=["slow_link", "gossip by name"],
)
def test_several_devices_in_a_node_resume_exactly_from_the_last_complete_checkpoint(name, plan, tmp_path):
    nodes, job = Nodes(tmp_path), Job(plan, 2, 0.3)
    options = {
        "save_strategy": "steps",
        "save_steps": 3,
        "save_total_limit": 3,
        "eval_strategy": "steps",
        "eval_steps": 3,
    }

    def train(rank):
        as_torchrun()
        trainer = make(job, rank, nodes.place, **options)
        with said() as lines:
            weights = trained(trainer, name or plan, resume=True)
        began = any("has no checkpoint" in line for line in lines)
        return weights, began, [log["eval_loss"] for log in trainer.state.log_history if "eval_loss" in log]

    whole = nodes.run(train, devices=2)
    assert whole[0][1]
    assert torch.equal(whole[0][0], on_ranks(job.expected, 4)[0])
    for disk in nodes.disks:
        assert sorted(each.name for each in disk.iterdir()) == ["checkpoint-11", "checkpoint-6", "checkpoint-9"]
        shutil.rmtree(disk / "checkpoint-11")
    (nodes.disks[0] / "checkpoint-9" / "lightning_dopt.ckpt").unlink()  # as after a kill during that save
    shutil.rmtree(nodes.disks[1] / "checkpoint-9")
    for weights, began, losses in nodes.run(train, devices=2):
        assert torch.equal(weights, whole[0][0])
        assert not began
        assert losses == whole[0][2]


def test_the_logged_loss_is_the_mean_of_all_ranks(tmp_path):
    def train(rank):
        as_torchrun()
        trainer = make(JOBS["diloco"], rank, tmp_path, logging_strategy="steps", logging_steps=1)
        own, step = [], trainer.training_step
        trainer.training_step = lambda *given: own.append(step(*given)) or own[-1]
        trained(trainer, JOBS["diloco"].plan)
        accumulated = trainer.args.gradient_accumulation_steps
        return float(sum(own[:accumulated])), trainer.state.log_history[0]["loss"]

    (first, logged), (second, _) = on_ranks(train)
    assert first != pytest.approx(second, abs=1e-3)
    assert logged == pytest.approx((first + second) / 2, abs=1e-4)


def test_each_node_keeps_all_its_files_in_its_own_output_dir(tmp_path):
    nodes, job = Nodes(tmp_path), Job(plans.slow_link(4))

    def train(rank):
        as_torchrun()
        trainer = make(job, rank, nodes.place / f"of{rank}", save_strategy="steps", save_steps=6)
        return trained(trainer, job.plan, resume=True)

    whole = nodes.run(train)
    for rank, disk in enumerate(nodes.disks):
        assert [each.name for each in disk.iterdir()] == [f"of{rank}"]
        shutil.rmtree(disk / f"of{rank}" / "checkpoint-11")
    torch.testing.assert_close(nodes.run(train), whole, rtol=0, atol=0)


def test_checkpoints_and_the_best_model_are_the_mean_and_other_gathers_stay_real(tmp_path):
    job = Job(plans.diloco(4))

    class Gathers(transformers.Trainer):
        def compute_loss(self, *args, **options):
            assert self.accelerator.gather(torch.tensor(dist.get_rank())).tolist() == [0, 1]
            return super().compute_loss(*args, **options)

    class Replicas(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            seen[state.global_step] = flat(model, buffers=False)

    def train(rank):
        as_torchrun()
        often = {"save_strategy": "steps", "save_steps": 3, "eval_strategy": "steps", "eval_steps": 3}
        trainer = make(job, rank, tmp_path, Gathers, load_best_model_at_end=True, greater_is_better=True, **often)
        trainer.add_callback(Replicas)
        with said() as lines:
            trained(trainer, job.plan)
        assert rank or any("calls a collective in every step" in line for line in lines)
        return flat(trainer.model, buffers=False), seen[trainer.state.best_global_step]

    seen = {}
    (best, first), (same, second) = on_ranks(train)
    assert torch.equal(best, same)
    assert not torch.allclose(first, second)
    torch.testing.assert_close(best, (first + second) / 2, rtol=0, atol=1e-6)


class Steps(transformers.TrainerCallback):
    """Notes the learning rate of each step. In one step it sends SIGTERM to its process."""

    def __init__(self, signals_at=None):
        self.rates, self.signals_at = {}, signals_at

    def on_step_begin(self, args, state, control, optimizer, **_):
        self.rates[state.global_step + 1] = optimizer.param_groups[0]["lr"]
        if state.global_step + 1 == self.signals_at:
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.parametrize("is_site", [False, True])
def test_sigterm_saves_a_checkpoint_from_which_training_resumes_exactly(tmp_path, is_site):
    job = Job(plans.diloco(4, outer_momentum=0.5))

    def train(rank, name, signals_at=None):
        trainer = make(job, rank, tmp_path / name, train_sampling_strategy="random")
        trainer.add_callback(steps := Steps(signals_at))
        options = at_site(tmp_path / f"{name}.run") if is_site else {}
        return trained(trainer, job.plan, resume=True, **options), min(steps.rates)

    def runs(rank):
        as_torchrun()
        straight, _ = train(rank, "straight")
        with pytest.raises(SystemExit, match="143"):
            train(rank, "stopped", 6)
        resumed, first = train(rank, "stopped")
        assert first in (7, 8)  # a rank may have finished the step before its thread has seen the signal
        assert torch.equal(resumed, straight)

    on_ranks(runs, timeout=100)


@pytest.mark.filterwarnings("ignore:there is one rank")
def test_a_newer_checkpoint_that_was_written_without_a_plan_is_the_one_to_resume(tmp_path):
    def train(steps, attaches):
        trainer = make(Job("", steps=steps), 0, tmp_path, save_strategy="steps", save_steps=2)
        trainer.add_callback(taken := Steps())
        if attaches:
            dopt.attach_trainer(trainer, plans.slow_link(4))
        trainer.train(resume_from_checkpoint=True)
        return min(taken.rates)

    def runs(rank):
        assert (train(2, attaches=True), train(6, attaches=False)) == (1, 3)
        with pytest.warns(UserWarning, match="checkpoint-6 has no lightning_dopt.ckpt"):
            assert train(8, attaches=True) == 7

    on_ranks(runs, 1)


# ---------------------------------------------------------------------- at a site


def test_a_slow_machine_follows_the_run_with_its_schedule_logs_and_checkpoints(tmp_path, monkeypatch):
    half_as_fast(monkeypatch)
    job = Job(plans.diloco(4), steps=12)

    def train(rank):
        options = {"save_strategy": "steps", "save_steps": 9, "logging_steps": 5, "lr_scheduler_type": "linear"}
        trainer = make(job, rank, tmp_path, **options)
        trainer.add_callback(steps := Steps())
        trained(trainer, job.plan, **at_site(tmp_path / "run", pace=True))
        return steps.rates, [log["step"] for log in trainer.state.log_history if "loss" in log]

    ((rates, logged),) = on_ranks(train, 1)
    assert list(rates) == [1, 2, 3, 4, 6, 8, 9, 12]
    assert list(rates.values()) == pytest.approx([0.02 * (13 - step) / 12 for step in rates])
    assert logged == [6, 12]
    assert sorted(each.name for each in tmp_path.glob("checkpoint-*")) == ["checkpoint-12", "checkpoint-9"]


# ---------------------------------------------------------------------- pretrained models, and TRL


def texts(k):
    return " ".join(WORDS[2 + (k + j) % 8] for j in range(3 + k % 4)) + " "


def test_all_weights_on_a_disk_for_each_node_with_a_loss_that_has_weights(tmp_path, pretrained):
    nodes = Nodes(tmp_path)
    rows = [{"input_ids": [2 + (k + j) % 8 for j in range(4)], "labels": [k % 3] * 4} for k in range(64)]

    def train(resume=None, **options):
        torch.manual_seed(0)
        model, head = transformers.AutoModelForCausalLM.from_pretrained(pretrained), nn.Linear(len(WORDS), 3)

        def loss(outputs, labels, **_):
            return nn.functional.cross_entropy(head(outputs.logits.mean(1)), labels[:, 0])

        class ClearsGradients(transformers.TrainerCallback):  # the Trainer clears only those of its model
            def on_step_end(self, *_, **__):
                head.zero_grad()

        given = {"max_steps": 9, "save_steps": 3, "eval_strategy": "steps", "eval_steps": 3}
        args = transformers.TrainingArguments(str(nodes.place), **QUIET, **given, **options)
        optimizers = adam([*model.parameters(), *head.parameters()]), None
        trainer = transformers.Trainer(
            model, args, None, rows, rows[:16], compute_loss_func=loss, optimizers=optimizers
        )
        trainer.add_callback(ClearsGradients)
        trained(trainer, plans.slow_link(4, overlap=1), resume)
        return trainer, torch.cat([flat(model, buffers=False), flat(head)])

    def runs(rank):
        as_torchrun()
        trainer, whole = train()
        assert trainer.state.log_history[-2]["eval_loss"] == trainer.evaluate()["eval_loss"]
        last = transformers.AutoModelForCausalLM.from_pretrained(nodes.place / "checkpoint-9")
        assert torch.equal(flat(last), flat(trainer.model))
        assert torch.equal(train(str(nodes.place / "checkpoint-6"))[1], whole)
        trainer, best = train(load_best_model_at_end=True, greater_is_better=True)
        assert trainer.state.best_global_step < 9
        assert trainer.evaluate()["eval_loss"] == pytest.approx(trainer.state.best_metric)
        trainer.save_model(str(nodes.place / "model"))
        return torch.cat([whole, best])

    assert torch.equal(*nodes.run(runs))
    assert len({(disk / "model" / "model.safetensors").read_bytes() for disk in nodes.disks}) == 1


def test_two_machines_with_the_same_script_read_other_batches_and_save_the_same_adapter(tmp_path, pretrained):
    rows = [{"text": texts(k)} for k in range(96)]

    def machine(name):
        def work(rank):
            os.environ.update(DOPT_DIR=str(tmp_path), DOPT_STORE=str(tmp_path / "run"), DOPT_SITE=name)
            args = SFTConfig(str(tmp_path / name), max_steps=8, learning_rate=0.01, logging_steps=1, **QUIET)
            lora = peft.LoraConfig(r=2, task_type="CAUSAL_LM")
            trainer = SFTTrainer(pretrained, args, train_dataset=datasets.Dataset.from_list(rows), peft_config=lora)
            trained(trainer, plans.slow_link(4), site_options={"min_sites": 2, "pace": False, "grace": 600})
            trainer.save_model()
            return trainer.state.log_history[0]["loss"]

        return work, 1

    first_losses = in_forks(machine("a"), machine("b"))
    assert first_losses[0] != first_losses[1]
    main(["export", str(tmp_path / "run"), str(tmp_path / "exported")])
    saved, *others = (load_file(tmp_path / name / "adapter_model.safetensors") for name in ("a", "b", "exported"))
    assert all(tensor.any() for tensor in saved.values())
    for other in others:
        torch.testing.assert_close(other, saved, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:there is one rank")
def test_qlora_resumes_exactly_and_saves_no_frozen_scales(tmp_path, pretrained):
    pytest.importorskip("bitsandbytes")
    rows = datasets.Dataset.from_list([{"text": texts(k)} for k in range(32)])

    def train(resume=None):
        torch.manual_seed(0)
        quantized = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        model = transformers.AutoModelForCausalLM.from_pretrained(pretrained, quantization_config=quantized)
        args = SFTConfig(str(tmp_path), max_steps=4, save_steps=2, learning_rate=0.01, **QUIET)
        trainer = SFTTrainer(model, args, train_dataset=rows, peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
        trained(trainer, plans.slow_link(4), resume)
        return {name: p.detach() for name, p in trainer.model.named_parameters() if p.requires_grad}

    ((whole, resumed),) = on_ranks(lambda rank: (train(), train(str(tmp_path / "checkpoint-2"))), 1, 100)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    own = torch.load(max(tmp_path.glob("checkpoint-4/*.replicas/*/*")), weights_only=False)["lightning_dopt"]
    assert own["state_dict"].keys() == whole.keys()


class Waits(transformers.TrainerCallback):
    """The blocking collectives so far, after each step."""

    def __init__(self, calls):
        self.calls, self.counts = calls, {}

    def on_step_end(self, args, state, control, **_):
        self.counts[state.global_step] = sum(self.calls.values())


@pytest.mark.parametrize(("kind", "config"), [(SFTTrainer, SFTConfig), (DPOTrainer, DPOConfig)])
def test_trl_with_lora_waits_only_for_its_log_between_rounds_and_resumes(tmp_path, pretrained, kind, config):
    nodes = Nodes(tmp_path)
    pairs = [{"prompt": texts(k), "chosen": texts(k + 3), "rejected": texts(k + 6)} for k in range(96)]
    rows = pairs if kind is DPOTrainer else [{"text": pair["prompt"]} for pair in pairs]

    def train(plan, resume=None):
        given = {"max_steps": 12, "save_steps": 7, "logging_steps": 1, "learning_rate": 0.01}
        given |= {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
        args = config(str(nodes.place), include_num_input_tokens_seen=True, **QUIET, **given)
        lora = peft.LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM")
        trainer = kind(pretrained, args=args, train_dataset=datasets.Dataset.from_list(rows), peft_config=lora)
        with collectives() as calls:
            trainer.add_callback(waits := Waits(calls))
            attached = dopt.attach_trainer(trainer, plan)
            trainer.train(resume_from_checkpoint=resume)
        return flat(trainer.model), waits.counts, trainer.state.log_history, attached.run.engine.fitter

    def runs(rank):
        as_torchrun()
        _, counts, logs, fitter = train("slow_link")
        assert fitter.fragments_sent >= 2
        # Each line of the log gathers the loss.
        others = {step: count - step for step, count in counts.items()}
        assert others[1] == others[7] < others[8] == others[12]  # the checkpoint
        assert logs[-2]["comm/total_bytes"] > logs[0]["comm/total_bytes"]
        whole = train(plans.slow_link(4))[0]
        resumed, counts, *_ = train(plans.slow_link(4), str(nodes.place / "checkpoint-7"))
        assert min(counts) == 8
        assert torch.equal(resumed, whole)
        return whole

    assert torch.equal(*nodes.run(runs))
    folder = nodes.disks[1] / "checkpoint-12"
    own = torch.load(max(folder.glob("*.replicas/*/*")), weights_only=False)["lightning_dopt"]["state_dict"]
    assert all("lora" in name for name in own)
    assert (folder / "adapter_model.safetensors").exists()


@pytest.mark.filterwarnings("ignore:there is one rank")
def test_what_cannot_work_is_refused(tmp_path):
    def refusals(rank):
        job = Job("slow_link")
        for options in ({"auto_find_batch_size": True}, {"accelerator_config": {"dispatch_batches": True}}):
            with pytest.raises(ValueError, match=r"(auto_find_batch_size|dispatch_batches) does not work"):
                dopt.attach_trainer(make(job, 0, tmp_path, **options))
        for name in ("deepspeed", "fsdp"):
            trainer = make(job, 0, tmp_path)
            setattr(trainer, f"is_{name}_enabled", True)
            with pytest.raises(ValueError, match=f"{name} does not work"):
                dopt.attach_trainer(trainer)
        with pytest.raises(ValueError, match=r"max_grad_norm=1.0: would clip the steps"):
            trained(make(job, 0, tmp_path, max_grad_norm=1.0), "distributed_lion")
        with pytest.MonkeyPatch.context() as newer:
            newer.delattr(transformers.Trainer, "_load_best_model")
            with pytest.raises(RuntimeError, match="this version's Trainer has no _load_best_model; install"):
                dopt.attach_trainer(make(job, 0, tmp_path))
        with pytest.raises(TypeError, match="needs a Trainer of transformers"):
            dopt.attach_trainer(object())

    on_ranks(refusals, 1)
