"""Fixed ranks by invitation lose nothing at a stop, outlast slow transfers, and refuse machines that differ."""

import signal

import pytest
import torch

from lightning_dopt.export import export_checkpoint
from tests.support.relayed_ranks import bad_link, results_of
from tests.support.relayed_ranks import machines as machines
from tests.support.versions import SPLIT_MODELS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
SHARDED = ["sharded"] if torch.__version__ >= "2.9" else []


def steps_of(machine):
    return [int(line.split()[-1]) for line in (machine.folder / "steps").read_text().splitlines()]


@pytest.mark.parametrize(
    "name", ["gossip", "powersgd", "diloco", "sparkle", "pipeline", "zeroth_order", *SHARDED, "attach"]
)
def test_ctrl_c_within_a_long_step_loses_no_step(machines, name):
    job = {"strategies": [name], "steps": 12, "impatient": True}
    count = 4 if name == "gossip" else 2  # fewer would all be neighbors
    host = machines.host(count, job)
    further = [machines.join(each, job) for each in "cd"[: count - 2]]
    other = machines.join("b", job | {"faults": {f"{name} 2": "wait"}}).says("fault: wait")
    other.process.send_signal(signal.SIGINT)
    other.says("stop")
    (other.folder / "continue").touch()
    other.process.wait()
    assert results_of([host, machines.join("b", job), *further]) == machines.over_plain_gloo(count, job)
    assert steps_of(other) == list(range(12))


def test_a_restart_keeps_the_best_checkpoint_in_a_new_folder_of_the_logger(machines):
    names = ["overfit gossip", "overfit pipeline"]
    job = {"strategies": names, "samples": 24, "faults": {}}
    host = machines.host(2, job)
    results = results_of(
        [host, machines.join("b", job | {"faults": {"overfit gossip 3": "error", "overfit pipeline 7": "error"}})]
    )
    assert steps_of(host).count(0) == len(names)
    assert host.said.count("training on b has ended early") == len(names)
    assert [results[0][f"best of {name}"] for name in names] == [1.0, 1.0]


def test_a_limit_counts_only_the_time_in_which_no_bytes_move(machines):
    job = {"strategies": ["long transfer"], "timeout": 4, "bytes": 4_000_000}
    host = machines.host(3, job)
    with bad_link(machines.port) as link:
        link.pause = 0.04
        slow = machines.join("b", job, "--address", link.address).says("1 more of 3 machines")
        results = results_of([host, slow, machines.join("c", job)])
    assert all(result["seconds"] > 2 * job["timeout"] for result in results)
    assert any("no bytes between the machines for 4 s" in result["error"] for result in results)


@pytest.mark.parametrize(
    ("name", "other", "named"),
    [
        ("pipeline", {"trainer": {"accumulate_grad_batches": 2}}, "Trainer(accumulate_grad_batches) differs"),
        ("gossip", {"steps": 7}, "Trainer(max_steps) differs"),
        ("gradients", {"width": 3}, "settings.width differs"),
        ("attach", {"lr": 0.01}, "learning rate of optimizer 1 differs"),
        ("fabric", {"lr": 0.01}, "learning rate of optimizer 1 differs"),
    ],
)
def test_the_first_difference_is_refused_by_name(machines, name, other, named):
    job = {"strategies": [name]}
    for each in [machines.host(2, job), machines.join("b", job | other)]:
        each.ends(1).says(named)
        assert not (each.folder / "steps").exists()


def test_differences_on_purpose_are_only_mentioned(machines):
    job = {"strategies": ["gossip"]}
    host = machines.host(2, job)
    results_of([host, machines.join("b", job | {"seed": 1})])
    host.says("seed differs")
    host = machines.host(2, job, "--dir", "second")
    invitation = host.folder / "second/invitation"
    results_of(
        [host, machines.launch("b", ["join", invitation, "--dir", "second", "--allow_changes"], job | {"lr": 0.01})]
    )
    host.says("learning rate of optimizer 1 differs")


def test_the_advice_for_unequal_data_leads_out(machines):
    job = {"strategies": ["gossip"]}
    for each in [machines.host(2, job), machines.join("b", job | {"samples": 48})]:
        each.ends(1).says("limit_train_batches=2").says('strategy="slow_link"')
    job |= {"trainer": {"limit_train_batches": 2}}
    results_of([machines.host(2, job), machines.join("b", job | {"samples": 48})])


@pytest.mark.parametrize("extra", ["nothing", "object"])
def test_the_state_of_zero_travels_as_plain_data(machines, extra):
    job = {"strategies": ["gradients"], "zero": extra}
    host = machines.host(2, job)
    results_of([host, machines.join("b", job)])
    path = host.folder / "dopt_run/ranks/fit-1/last.ckpt"
    if extra == "object":
        host.says("Tanh cannot be sent")
        assert not path.exists()
    else:
        assert len(torch.load(path, weights_only=False)["optimizer_states"][0]["state"]) == 6


@SPLIT_MODELS
def test_a_split_recipe_has_one_home_and_one_model(machines, tmp_path):
    from tests.support.decoders import decoder
    from tests.support.tiny_lm import save_chats, tokenizer

    for name, epsilon in (("model", 1e-6), ("other", 1e-2)):
        decoder("llama", rms_norm_eps=epsilon).save_pretrained(tmp_path / name)
        tokenizer().save_pretrained(tmp_path / name)
    chats = save_chats(tmp_path / "chats.jsonl", range(12))
    fit = f"fit -c llm/finetune_split --data.path {chats} --trainer.max_steps 2 --model.name {tmp_path}"
    for each in machines.recipe(f"{fit}/model", f"{fit}/other"):
        assert each.process.wait(200)
        each.says("rms_norm_eps differs")
    for each in machines.recipe(*[f"{fit}/model"] * 2):
        each.ends()
    for each in machines.recipe(*[f"{fit}/model --model.lora 4"] * 2):
        assert each.process.wait(200)
        each.says("a different --name")
    host, other = machines.recipe(*[f"{fit}/model --model.lora 4 --name second"] * 2)
    host.ends()
    other.ends()
    saved = sorted(path.relative_to(host.folder).parts[:2] for path in host.folder.rglob("last.ckpt"))
    assert saved == [("runs", "llm_finetune_split"), ("runs", "second")]
    export_checkpoint(host.folder / "dopt_run", tmp_path / "adapter")
    assert '"r": 4' in (tmp_path / "adapter/adapter_config.json").read_text()


def test_a_run_without_its_main_checkpoint_is_not_replaced(machines):
    job = {"strategies": ["gossip"]}
    both = [machines.host(2, job), machines.join("b", job)]
    results_of(both)
    (both[0].folder / "dopt_run/ranks/fit-1/last.ckpt").unlink()
    saved = {file: file.read_bytes() for each in both for file in each.folder.rglob("*.replica")}
    assert saved
    for each in [machines.host(2, job), machines.join("b", job)]:
        each.ends(1).says("last.ckpt is missing").says("--dir")
    assert saved == {file: file.read_bytes() for file in saved}
