"""Strategies with fixed ranks under ``dopt host`` and ``dopt join``, with a folder for each machine."""

import hashlib
import json
import os
import sys
import time
from urllib.request import ProxyHandler, build_opener

import pytest
import torch
from safetensors.torch import load_file

from lightning_dopt.export import export_checkpoint
from lightning_dopt_command.overview.commands import command
from tests.support import device_tools, relayed_ranks, slow_command
from tests.support.relayed_ranks import bad_link, results_of
from tests.support.relayed_ranks import machines as machines
from tests.support.slow_command import _nodes, needs_nodes  # noqa: F401
from tests.support.watched import page_address

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
SHARDED = ["sharded"] if torch.__version__ >= "2.9" else []
OTHER_PYTHON = os.environ.get("OTHER_PYTHON")


def steps_of(machine, name):
    lines = [line.split() for line in (machine.folder / "steps").read_text().splitlines()]
    return [int(step) for strategy, step in lines if strategy == name]


def exported_hash(machine):
    export_checkpoint(machine.folder / "dopt_run", machine.folder / "model")
    weights = load_file(machine.folder / "model/model.safetensors")
    names = sorted(weights, key=lambda name: name.replace("weight", "a"))
    return hashlib.sha256(b"".join(weights[name].numpy().tobytes() for name in names)).hexdigest()


def test_each_family_equals_plain_gloo_through_resets(machines):
    exact = ["gossip", "powersgd", "diloco", "sparkle", "pipeline", "zeroth_order", *SHARDED, "attach", "fabric"]
    exact += ["sequence_parallel", "tensor_parallel", "expert_parallel"] if SHARDED else []
    timed = ["async_gossip", "async_local"]
    job = {"strategies": exact + timed}
    host = machines.host(3, job)
    with bad_link(machines.port, reset_every=200_000) as link:
        others = [machines.join(name, job, "--address", link.address) for name in "bc"]
        relayed = results_of([host, *others])
    assert link.resets >= 5
    assert "starting the command again" not in host.said
    assert "all wait for the slowest and during an outage" in host.said
    for name in timed:
        assert len({result.pop(name) for result in relayed}) == 1
    assert relayed == machines.over_plain_gloo(3, {"strategies": exact})


@needs_nodes
@pytest.mark.timeout(700)
def test_behind_nat_each_family_equals_plain_gloo_through_resets_and_a_death(machines):
    exact = ["gossip", "powersgd", "diloco", "sparkle", "pipeline", "zeroth_order", *SHARDED]
    job = json.dumps({"strategies": [*exact, "async_gossip", "async_local"], "faults": {}})
    node = [sys.executable, "-m", "tests.support.relayed_node", job]
    nodes = slow_command.start(machines.folder, "-n", "3", "--nat", "--timeout", "600", "--", *node)
    said = nodes.communicate()
    assert nodes.returncode == 0, said
    assert "no sign of" not in (machines.folder / "a/log").read_text()
    found = [json.loads((machines.folder / name / "result.json").read_text()) for name in "abc"]
    for name in ("async_gossip", "async_local"):
        assert len({result.pop(name) for result in found}) == 1
    assert sorted(found, key=lambda result: result["rank"]) == machines.over_plain_gloo(3, {"strategies": exact})


def test_all_ranks_restart_from_the_last_checkpoint_after_a_crash_in_any_fit(machines):
    names = ["gossip", "pipeline", *SHARDED, "attach"]
    job = {"strategies": names, "steps": 12}
    host = machines.host(2, job | {"faults": {}}, "--restarts", "0")
    faults = {f"{name} 9": "error" for name in names} | {"gossip 9": "kill"}
    other = machines.join("b", job | {"faults": faults}, "--restarts", "4", "--dir", "elsewhere")
    assert results_of([host, other]) == machines.over_plain_gloo(2, job)
    assert host.said.count("training on b has ended early; starting the command again") == len(names)
    for name in names:
        assert steps_of(other, name).count(9) == 2
        assert steps_of(other, name).count(0) == 1
    assert not (other.folder / "dopt_run").exists()


def test_a_restart_keeps_early_stopping_and_the_best_checkpoint(machines):
    job = {"strategies": ["usual", "gossip"]}
    host = machines.host(2, job | {"faults": {"usual 12": "error", "gossip 1": "error"}})
    assert results_of([host, machines.join("b", job)]) == machines.over_plain_gloo(2, job)


def test_killed_machines_return_with_their_numbers(machines):
    job = {"strategies": ["gossip"], "steps": 16}
    of_host = job | {"faults": {"gossip 13": "wait"}}
    of_b = job | {"faults": {"gossip 7": "wait"}}
    host = machines.host(3, of_host)
    b = machines.join("b", of_b).says("1 more of 3 machines")
    c = machines.join("c", job)
    b.says("fault: wait").process.kill()
    machines.join("d", job).ends(1).says("the run already has its 3 machines (a, b, c)")
    b = machines.join("b", of_b)
    host.says("fault: wait").process.kill()
    host.process.wait()
    host = machines.host(3, of_host)
    assert [each.result() for each in (host, b, c)] == machines.over_plain_gloo(3, job)
    assert steps_of(c, "gossip").count(0) == 1


def test_status_watch_stop_and_export(machines):
    job = {"strategies": ["gossip"], "steps": 14}
    host = machines.host(2, job | {"faults": {"gossip 3": "wait"}})
    other = machines.join("b", job)
    here, there = (str(each.folder / "dopt_run") for each in (host, other))
    host.says("fault: wait")
    while len((facts := json.loads(command("status", [there, "--json"])))["machines"]) < 2:
        time.sleep(0.1)
    assert {(each["name"], each["state"]) for each in facts["machines"]} == {("a", "training"), ("b", "training")}
    watch = machines.start("watch", ["-m", "lightning_dopt_command", "watch", there, "--port", 0], {})
    page = page_address(watch.says("ssh -L").said)
    with build_opener(ProxyHandler({})).open(page) as answer:
        assert "The machines are fixed ranks" in answer.read().decode()
    assert "save and stop" in command("stop", [there])
    results_of([host, other])
    facts = json.loads(command("status", [here, "--json"]))
    assert facts["state"] == "stopped"
    assert facts["step"] == len(steps_of(other, "gossip")) < 14

    machines.host(2, job).ends(1).says("the run is stopped")
    command("stop", [here, "--undo"])
    changed = job | {"lr": 0.01}
    for each in [machines.host(2, changed), machines.join("b", changed)]:
        each.ends(1).says("the learning rate is 0.01 here and 0.05 in the run")
    results = results_of([machines.host(2, job), machines.join("b", job)])
    assert results == machines.over_plain_gloo(2, job)
    assert steps_of(other, "gossip") == list(range(14))
    assert exported_hash(host) == exported_hash(other) == results[0]["gossip"]
    assert "finished" in command("status", [here])
    assert "only this machine's last report" in command("status", [there])


def test_the_others_wait_for_a_machine_that_was_preempted(machines):
    job = {"strategies": ["gossip"], "steps": 300}
    host = machines.host(2, job)
    other = machines.join("b", job | {"faults": {"gossip 2": "wait"}}).says("fault: wait")
    other.process.terminate()
    other.says("SIGTERM received")
    (other.folder / "continue").touch()
    other.process.wait()
    host.says("training on b has ended early")
    results_of([host, machines.join("b", job)])
    assert steps_of(host, "gossip") == list(range(300))


def test_asynchronous_ranks_save_and_restart(machines):
    job = {"strategies": ["async_gossip", "async_local"], "steps": 30, "faults": {}}
    host = machines.host(2, job)
    first, second = results_of([host, machines.join("b", job | {"faults": {"async_local 20": "kill"}})])
    assert first | {"rank": 1} == second
    assert steps_of(host, "async_gossip") == list(range(30))


def test_sealed_ranks_at_a_host_that_only_serves_listen_on_loopback_and_take_no_objects(machines):
    job = {"strategies": ["gossip"], "inspects": True}
    machines.host(2, None)
    for result in results_of([machines.join(name, job, DOPT_SECRET="one secret of both") for name in "bc"]):
        assert result["listens"] == ["127.0.0.1"]
        assert result["gathered"] == [{"rank": 0}, {"rank": 1}]
        assert result["object"].startswith("Tanh cannot be sent")
        assert "another machine could have written this checkpoint" in result["checkpoint"]


@pytest.mark.parametrize(
    ("count", "job", "line"),
    [
        (1, {"strategies": ["gossip"]}, "start `dopt host` with --machines N"),
        (2, {"strategies": ["gossip"], "nodes": 3}, "remove num_nodes"),
        (2, {"strategies": ["tolerant"]}, "all fixed ranks restart if one fails"),
        (2, {"strategies": ["nccl"]}, "gloo between machines and NCCL within one"),
        (2, {"strategies": ["elastic_diloco"]}, "its workers open ports of their own"),
        (2, {"strategies": ["transformers"]}, "transformers cannot divide its data"),
    ],
)
def test_what_cannot_span_the_machines_is_refused(machines, count, job, line):
    machines.host(count, job).ends(1).says(line)


def test_ddp_is_refused_before_its_first_step(machines):
    script = (
        "from lightning.pytorch import Trainer\n"
        "from lightning.pytorch.demos.boring_classes import BoringModel\n"
        "Trainer(strategy='ddp', accelerator='cpu', devices=1, max_steps=1).fit(BoringModel())\n"
    )
    listen = ["--port", machines.port, "--bind", "127.0.0.1", "--machines", 2]
    host = machines.start("a", [relayed_ranks.__file__, "host", *listen, "--", sys.executable, "-c", script], {})
    host.ends(1).says("RefusalError: DDPStrategy: cannot join the run")


@pytest.mark.parametrize(
    ("name", "variables", "line"),
    [("local_sgd", {}, "need the same strategy"), ("gossip", {"DOPT_SECRET": "only here"}, "a different DOPT_SECRET")],
)
def test_machines_that_differ_are_refused(machines, name, variables, line):
    for each in [machines.host(2, {"strategies": ["gossip"]}), machines.join("b", {"strategies": [name]}, **variables)]:
        each.ends(1).says(line)


class TestMockGpu:
    pytestmark = device_tools.MARKS

    def test_shards_are_saved_by_operations_that_gloo_has_for_a_gpu(self, machines):
        job = {"strategies": ["sharded"], "accelerator": "far", "steps": 2}
        host = machines.host(2, job, "--restarts", "0", python=sys.executable)
        results_of([host, machines.join("b", job, "--restarts", "0", python=sys.executable)])
        saved = torch.load(host.folder / "dopt_run/ranks/fit-1/last.ckpt", weights_only=False, map_location="cpu")
        assert saved["state_dict"]["model.0.0.weight"].shape == (24, 24)

    def test_gloo_runs_between_machines_and_nccl_within_one(self, machines):
        job = {"strategies": ["diloco", "gossip", "flexdemo"], "accelerator": "far", "devices": 2, "backends": True}
        # The device must be there before the first backward pass of a process, so these are no forks.
        host = machines.host(2, job, "--restarts", "0", python=sys.executable)
        first, second = results_of([host, machines.join("b", job, "--restarts", "0", python=sys.executable)])
        assert first["diloco"] == second["diloco"]
        assert first["gossip"] == second["gossip"]
        expected = {((0, 1, 2, 3), "gloo"), ((0, 2), "gloo"), ((2, 3), "cpu:gloo,far:nccl")}
        # Shards also ask for a group in which their CPUs agree on the used layers.
        for name, more in (("diloco", set()), ("gossip", set()), ("flexdemo", {((2, 3), "gloo")})):
            groups = {(tuple(ranks), backend) for ranks, backend in second[f"{name} backends"] if len(ranks) > 1}
            assert groups == expected | more


@pytest.mark.skipif(not OTHER_PYTHON, reason="OTHER_PYTHON names an interpreter with another torch")
def test_machines_with_different_versions_of_torch(machines):
    job = {"strategies": ["gossip", "powersgd", "pipeline"]}
    # Each version both dials and is dialed.
    host = machines.host(3, job, python=sys.executable)
    other = machines.join("b", job, python=os.path.abspath(OTHER_PYTHON)).says("1 more of 3 machines")
    results = results_of([host, other, machines.join("c", job)])
    assert len({result["gossip"] for result in results}) == 1


def test_lockstep_gives_slow_link_the_ranks_of_plain_gloo(machines):
    job = {"strategies": ["slow_link"]}
    host = machines.host(2, job, "--lockstep")
    results = results_of([host, machines.join("b", job)])
    assert [result["rank"] for result in results] == [0, 1]
    assert results == machines.over_plain_gloo(2, job)
    assert "self-check passed" in host.said
    listen = ["--port", machines.port, "--bind", "127.0.0.1", "--machines", 2]
    machines.launch("a", ["host", *listen], job).ends(2).says("--lockstep")


def test_lockstep_needs_machines(machines):
    machines.launch("a", ["host", "--bind", "127.0.0.1", "--lockstep"], None).ends(2).says("--machines")
