"""The command line: what it prints, what it refuses, and that it builds what the YAML says."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from lightning_dopt import (
    After,
    CompressedDDPStrategy,
    Delay,
    Difference,
    DiLoCoStrategy,
    ErrorFeedback,
    Every,
    GossipStrategy,
    Gradients,
    Int4,
    Int8,
    Lerp,
    Link,
    LowRank,
    Nesterov,
    OneRound,
    Parameters,
    Plan,
    ReplicaStrategy,
    Ring,
    Sync,
    TopK,
    cli,
    plans,
)
from lightning_dopt._utils.names import classes_of
from lightning_dopt.cli import listing
from lightning_dopt.cli.parsers import count
from lightning_dopt.combine import Combine
from lightning_dopt.compress import registry as codecs
from lightning_dopt.corrections import Correction
from lightning_dopt.engine.forecast import forecast, square_layers
from lightning_dopt.outer import FromOptimizer, Outer
from lightning_dopt.sync.apply import Apply, Merge
from lightning_dopt.sync.schedules import When
from lightning_dopt.topology import registry as topologies
from tests.support.command import TASK, command

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(autouse=True)
def _clean(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("sys.argv", ["dopt"])
    monkeypatch.setattr("sys.path", [str(ROOT), *sys.path])
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def dopt(capsys: pytest.CaptureFixture[str]):
    """Run a command line, return what it printed."""

    def call(line: str) -> str:
        cli.main(shlex.split(line))
        return capsys.readouterr().out

    return call


# ---------------------------------------------------------------------- our own commands


def test_list_holds_every_method_and_component(dopt) -> None:
    text = dopt("list --all")
    assert text.rstrip() == listing.text(), "run `python -m tests.cli`"
    for name in plans.__all__:
        assert re.search(rf"^  {name}\*? ", text, re.M)
    for registry in (codecs, topologies):
        for name in registry.names():
            assert re.search(rf"^  {name} +{registry.classes()[name].__name__} ", text, re.M)
    listed = {name for members in listing.components().values() for name in members}
    for kind in (When, Combine, Outer, Apply, Merge, Correction):
        ours = {
            name for name, cls in classes_of(kind).items() if re.match(r"lightning_dopt\.(?!recipes)", cls.__module__)
        }
        assert ours <= listed
    assert "  diloco*" in text
    assert '  Douillard et al., "DiLoCo", https://arxiv.org/abs/2311.08105' in text
    assert all(re.search(r"arxiv\.org|\(?\d{4}\)?", method.papers) for method in listing.methods().values())
    assert len(re.findall("arxiv.org", text)) >= len(plans.__all__)
    assert ":class:" not in text
    assert "``" not in text


@pytest.mark.slow
def test_describe_agrees_with_the_forecast(dopt) -> None:
    text = dopt("describe diloco --sync_every 50 --codec int8 -n 4 --parameters 1e6")
    told = forecast(plans.diloco(50, codec=Int8()), 4, square_layers(1_000_000))
    assert re.search(r"sync_every +50 +500 +Optimizer steps per round", text)
    assert re.search(r"codec +Int8\(\) +None ", text)
    assert "  when      Every(n=50)\n" in text
    assert f"parameters                20{told.sync_bytes('parameters') / 20 / 1e6:>11.4g} MB" in text
    assert f"at most {told.peak_step_bytes / 1e6:.4g} MB in one step" in text
    assert f"{told.total_bytes / 1e6:.4g} MB in the whole run, of which 0 B average the final model" in text
    assert re.search(r"anchors +4 MB\n  outer optimizer +4 MB", text)


@pytest.mark.slow
def test_describe_builds_nested_codecs_and_topologies(dopt) -> None:
    line = "describe gossip --topology ring --topology.hops 2 --codec=difference --codec.codec top_k"
    text = dopt(f"{line} --codec.codec.ratio 0.01 --codec.gamma=0.2 -n 6")
    assert "  codec     Difference(codec=TopK(ratio=0.01), gamma=0.2)\n" in text
    assert "  topology  Ring(hops=2)\n" in text
    assert "no options" in dopt("describe lo_fi")


@pytest.mark.slow
def test_describe_measures_a_model(dopt) -> None:
    text = dopt("describe local_sgd --sync_every 10 --model torch.nn.BatchNorm1d --model.num_features 1000 -n 2")
    assert "2,000 parameters in 2 tensors (8 kB), 2 ranks, 1000 steps" in text
    assert re.search(r"parameters +100 +8 kB +800 B", text)
    assert re.search(r"buffers +100 +16 kB +1\.6 kB", text)  # mean and variance in float64, and not the counter


@pytest.mark.slow
def test_simulate_compares_with_every_step(dopt) -> None:
    text = dopt("simulate diloco -n 8 --mbit 20 --ms 25 --parameters 10e6 --steps 1000 --step-seconds 0.1")
    every = 2 * 7 * (0.05 + 40e6 / 8 * 8e-6 / 20)  # seconds of one all-reduce
    assert re.search(r"bytes per rank +140 MB +70 GB", text)
    assert re.search(rf"time +{(100 + 2 * every) / 60:.4g} min +{(100 + 1000 * every) / 3600:.4g} h", text)
    assert f"500 times fewer bytes, {(100 + 1000 * every) / (100 + 2 * every):.4g} times as fast" in text


def test_simulate_counts_the_means_of_replicas(dopt) -> None:
    line = "simulate local_sgd --sync_every 10 -n 2 --parameters 1e6 --steps 100"
    assert re.search(
        r"bytes per rank +40 MB +400 MB\n  means of replicas +0 B +0 B", dopt(f"{line} --validate_every 20")
    )
    text = dopt(f"{line} --validate_every 25")  # after 25 and 75 steps
    assert re.search(r"bytes per rank +48 MB +400 MB\n  means of replicas +8 MB +0 B", text)
    assert "8.333 times fewer bytes" in text


@pytest.mark.slow
def test_topology_says_what_summary_says(dopt, tmp_path: Path) -> None:
    text = dopt("topology one_peer_exponential -n 16")
    assert "exact after 4 rounds" in text
    assert "at most 1, 1 messages" in text
    assert re.search(r"spectral gap +1\n", text)
    text = dopt("topology ring -n 8 --hops 1 --plot ring.svg")
    gap = 1 - (1 + 2 * torch.cos(torch.tensor(torch.pi / 4, dtype=torch.float64)).item()) / 3
    assert re.search(rf"spectral gap +{gap:.6g}\n", text)
    assert "never exact" in text
    assert (tmp_path / "ring.svg").read_text().startswith("<?xml")


@pytest.mark.parametrize("command", ["describe", "simulate", "topology"])
def test_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    name = "ring" if command == "topology" else "diloco"
    for line in ("--help", f"{command} --help", f"{command} {name} --help"):
        status = 0
        try:
            cli.main(shlex.split(line))
        except SystemExit as end:
            status = end.code
        assert status == 0
    assert ("hops" if name == "ring" else "sync_every") in capsys.readouterr().out


# ---------------------------------------------------------------------- refusals


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("simulat", "dopt: unknown command 'simulat': did you mean 'simulate'?"),
        ("", "dopt: a command is needed: one of fit, validate, test, predict, list, data, describe, simulate"),
        ("fitt", "dopt: unknown command 'fitt': did you mean 'fit'?"),
        ("describe", "dopt describe: name one of slow_link, pooled, diloco, "),
        ("describe dilco", "dopt describe: unknown name 'dilco': did you mean 'diloco'?"),
        ("describe gzip", "dopt describe: unknown name 'gzip': must be one of slow_link, pooled, diloco, "),
        ("describe diloco --sync_evry 3", "unrecognized arguments: --sync_evry=3; did you mean --sync_every?"),
        ("describe diloco --sync_every 0", "diloco(sync_every=0): must be an integer of at least 1"),
        ("describe diloco --sync_every x", "sync_every=x: must be of type int"),
        ("describe diloco --codec int9", "codec=int9: did you mean 'int8'?"),
        ("describe diloco --codec top_k", "codec: TopK needs an argument, ratio"),
        ("describe gossip --topology hypercube -n 6", "Hypercube(n=6): the world size must be a power of two"),
        ("describe diloco -n 0", "argument -n: 0 must be a whole number of at least 1"),
        ("describe diloco --parameters 1.5", "--parameters"),
        ("describe diloco --model no.Model", "model: Problem with given class_path 'no.Model': No module named 'no'"),
        ("describe diloco --model torch.nn.Identity --parameters 3", "set only one of --parameters and --model"),
        ("simulate diloco --mbit -1", "Link(mbit=-1.0): must be a number in [0, inf)"),
        ("topology rung -n 3", "unknown name 'rung': did you mean 'ring'?"),
        ("topology ring -n 100000", "-n=100000: at most 4096, since"),
        ("topology hypercube -n 6", "Hypercube(n=6): the world size must be a power of two"),
        ("topology ring -n 4 --plot a.gif", "draw(path='a.gif'): the file name must end in .png or .svg"),
        ("list x", "unknown group 'x': one of local, "),
        ("fit", "required"),
        ("fit -c none.yaml", "File does not exist"),
        (f"fit {TASK} --trainer.strategy=dilco", "unknown strategy 'dilco': did you mean 'diloco'?"),
        (
            f"fit {TASK} --trainer.strategy=lightning_dopt.DiLoCoStrategy --trainer.max_stps=3",
            "did you mean --trainer.max_steps?",
        ),
        (f"fit {TASK} --trainer.devices=0", "devices"),
        (
            f"fit {TASK} --trainer.strategy.class_path=lightning_dopt.DiLoCoStrategy --trainer.strategy.sync_evry=3",
            "trainer.strategy: Problem with given class_path 'lightning_dopt.DiLoCoStrategy': Option 'sync_evry' is",
        ),
        (
            f"fit {TASK} --trainer.strategy.class_path=lightning_dopt.DiLoCoStrategy --trainer.strategy.sync_every=0",
            "diloco(sync_every=0): must be an integer of at least 1",
        ),
        (
            f"fit {TASK} --trainer.devices=3 --trainer.strategy.class_path=lightning_dopt.GossipStrategy "
            "--trainer.strategy.topology=lightning_dopt.Hypercube",
            "Hypercube(n=3): the world size must be a power of two",
        ),
        (
            f"fit {TASK} --trainer.strategy=lightning_dopt.SiteStrategy --trainer.strategy.url=store "
            """--trainer.strategy.store_options='{"region": "a", "AWS_SECRET_ACCESS_KEY": "made-up"}'""",
            "store_options: AWS_SECRET_ACCESS_KEY would be saved with the logs",
        ),
        *(
            (
                f"fit {TASK} --trainer.strategy=lightning_dopt.SiteStrategy --trainer.strategy.url=store "
                f"--trainer.strategy.store_options='{json.dumps({'endpoint': 'http://127.0.0.1:1', **options})}'",
                f"store_options: {name} would be saved with the logs",
            )
            for name, options in {
                "proxy_url": {"skip_signature": True, "proxy_url": "http://me:made-up@127.0.0.1:1"},
                "default_headers": {"client_options": {"timeout": "9s", "default_headers": {"Authorization": "x"}}},
                "azure_storage_endpoint": {"azure_storage_endpoint": "http://127.0.0.1:1/?sig=made-up"},
            }.items()
        ),
        (f"fit {TASK} --trainer.strategy=diloco --ckpt_path=none.ckpt", "--ckpt_path=none.ckpt: no such file"),
    ],
)
def test_bad_input_ends_with_one_line(line: str, message: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main(shlex.split(line))
    out, err = capfd.readouterr()
    assert end.value.code == 2
    told = [text for text in err.splitlines() if text.startswith("dopt")]
    assert len(told) == 1
    assert message in told[0]
    assert err.endswith(told[0] + "\n")
    assert "Traceback" not in err + out


# ---------------------------------------------------------------------- YAML


def strategy_of(text: str, folder: Path) -> ReplicaStrategy:
    (folder / "c.yaml").write_text(f"trainer:\n  devices: 2\n  strategy: {text}\n")
    strategy = command(["-c", str(folder / "c.yaml")]).trainer.strategy
    assert isinstance(strategy, ReplicaStrategy)
    return strategy


def part(name: str, **arguments: object) -> str:
    """A class path with arguments, as YAML on one line."""
    path = name if "." in name else f"lightning_dopt.{name}"
    values = ", ".join(f"{key}: {value}" for key, value in arguments.items())
    return f"{{class_path: {path}, init_args: {{{values}}}}}" if values else f"{{class_path: {path}}}"


TOP = part("TopK", ratio=0.1)
FOUR = [
    part("Sync", what="gradients"),
    part("Sync", what=part("Parameters", match="'*weight'"), apply=part("OneRound", inflight="own_share")),
    part("Sync", when=part("After", start=5, when=part("Every", n=2)), outer=part("Nesterov", lr=0.3, momentum=0.5)),
    part("Sync", when=part("Every", n=4), apply=part("Delay", steps=3, merge=part("Lerp", alpha=0.2))),
]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("text", "cls", "plan"),
    [
        ("diloco", DiLoCoStrategy, plans.diloco()),
        ("{name: diloco, sync_every: 7, codec: int8}", DiLoCoStrategy, plans.diloco(7, codec=Int8())),
        ("{name: k_gt, sync_every: 4, topology: Ring}", ReplicaStrategy, plans.k_gt(Ring(), 4)),
        (
            "{class_path: GossipStrategy, init_args: {topology: {ring: {hops: 2}}, codec: {name: top_k, ratio: 0.1}}}",
            GossipStrategy,
            plans.gossip(Ring(2), TopK(0.1)),
        ),
        (
            "{class_path: ReplicaStrategy, init_args: {plan: {class_path: Plan, init_args: "
            "{syncs: [{class_path: Sync, init_args: {when: {Every: {n: 50}}, codec: int8}}]}}}}",
            ReplicaStrategy,
            Plan([Sync(when=Every(50), codec=Int8())]),
        ),
        (
            part("DiLoCoStrategy", sync_every=7, codec=part("Int4"), topology=part("Complete")),
            DiLoCoStrategy,
            plans.diloco(7, codec=Int4()),
        ),
        (
            part(
                "GossipStrategy", topology=part("Ring", hops=2), codec=part("Difference", codec=part("TopK", ratio=0.1))
            ),
            GossipStrategy,
            plans.gossip(Ring(2), Difference(TopK(0.1))),
        ),
        (
            part("CompressedDDPStrategy", codec=part("ErrorFeedback", codec=part("LowRank", rank=2), decay=0.9)),
            CompressedDDPStrategy,
            plans.compressed_ddp(ErrorFeedback(LowRank(2), 0.9)),
        ),
        (
            part("ReplicaStrategy", plan=part("plans.diloco", sync_every=9).replace("plans", "lightning_dopt.plans")),
            ReplicaStrategy,
            plans.diloco(9),
        ),
        (
            part(
                "ReplicaStrategy",
                plan=part("Plan", syncs=f"[{part('Sync', when=part('Every', n=50), codec=part('Int8'))}]", seed=3),
            ),
            ReplicaStrategy,
            Plan([Sync(when=Every(50), codec=Int8())], seed=3),
        ),
        (
            part(
                "ReplicaStrategy",
                plan=part(
                    "Plan",
                    syncs=f"[{', '.join(FOUR)}]",
                ),
            ),
            ReplicaStrategy,
            Plan(
                [
                    Sync(what=Gradients()),
                    Sync(what=Parameters("*weight"), apply=OneRound("own_share")),
                    Sync(when=After(5, Every(2)), outer=Nesterov(0.3, 0.5)),
                    Sync(when=Every(4), apply=Delay(3, Lerp(0.2))),
                ]
            ),
        ),
    ],
)
def test_yaml_builds_the_plan(text: str, cls: type[ReplicaStrategy], plan: Plan, tmp_path: Path) -> None:
    strategy = strategy_of(text, tmp_path)
    assert type(strategy) is cls
    assert strategy.plan == plan


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_yaml_takes_torch_optimizers_and_links(tmp_path: Path) -> None:
    sync = part("Sync", outer=part("torch.optim.Adagrad", lr=0.25))
    text = part(
        "ReplicaStrategy", plan=part("Plan", syncs=f"[{sync}]"), link=part("Link", mbit=20, ms=25), timeout="'0:00:20'"
    )
    strategy = strategy_of(text, tmp_path)
    outer = strategy.plan.syncs[0].outer
    assert isinstance(outer, FromOptimizer)
    optimizer = outer.build([torch.zeros(2, requires_grad=True)])
    assert isinstance(optimizer, torch.optim.Adagrad)
    assert optimizer.param_groups[0]["lr"] == 0.25
    assert strategy.link == Link(20, 25)
    assert strategy.timeout.total_seconds() == 20
    assert " at 0x" not in repr(strategy.plan)  # checkpoints compare plans by their text
    assert "lr=0.25" in repr(strategy.plan)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("options", "plan"),
    [
        (["=diloco"], plans.diloco()),
        (["=DiLoCo", ".sync-every=10", ".codec=int8", ".timeout=60"], plans.diloco(10, codec=Int8())),
        (
            ["=compressed_ddp", ".codec=compose", ".codec.first={top_k: {ratio: 0.1}}", ".codec.second=int8"],
            plans.compressed_ddp(codecs.Compose(TopK(0.1), Int8())),
        ),
        (["=k_gt", ".sync_every=4", ".topology=ring", ".timeout=60"], plans.k_gt(Ring(), 4)),
        (
            ["=ReplicaStrategy", ".plan=gossip", ".plan.codec=top-k", ".plan.codec.ratio=0.1"],
            plans.gossip(codec=TopK(0.1)),
        ),
    ],
)
def test_short_names_on_the_command_line(options: list[str], plan: Plan) -> None:
    words = [f"--trainer.strategy{option}" for option in options]
    strategy = command([*words, "--trainer.devices=2"]).trainer.strategy
    assert isinstance(strategy, ReplicaStrategy)
    assert strategy.plan == plan
    assert strategy.timeout.total_seconds() == (60 if ".timeout=60" in options else 1800)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_saved_configurations_say_the_same(tmp_path: Path) -> None:
    made = command(["--trainer.strategy=k_gt", "--trainer.strategy.codec=int8", "--trainer.devices=2"])
    (tmp_path / "saved.yaml").write_text(made.parser.dump(made.config))
    again = command(["-c", str(tmp_path / "saved.yaml")])
    assert again.trainer.strategy.plan == made.trainer.strategy.plan == plans.k_gt(codec=Int8())


def test_counts_as_people_write_them() -> None:
    counts = [count(text) for text in ("8", "10e6", "10k", "1.3M", "7B")]
    assert counts == [8, 10_000_000, 10_000, 1_300_000, 7_000_000_000]


def test_static_texts_need_no_torch_and_bear_a_closed_pipe() -> None:
    check = "import sys; from lightning_dopt_command import main, slow\n"
    check += "for word in ('list', '--help', '--version'): main([word])\nsys.exit('torch' in sys.modules)"
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run([sys.executable, "-c", check], env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    source, sink = os.pipe()
    os.close(source)
    command = [sys.executable, "-m", "lightning_dopt_command", "list"]
    done = subprocess.run(command, env=environment, stdout=sink, stderr=subprocess.PIPE, text=True, check=False)
    os.close(sink)
    assert (done.returncode, done.stderr) == (1, "")


def test_optimizers_print_without_addresses() -> None:
    assert repr(FromOptimizer(partial(torch.optim.SGD, lr=0.1))) == "FromOptimizer(optimizer=partial(SGD, lr=0.1))"


@pytest.mark.slow
def test_fit_on_two_processes(tmp_path: Path) -> None:
    """The launcher runs the same script again for rank 1, which must find the class paths of the current directory."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "__init__.py").write_text(
        "from lightning.pytorch.demos.boring_classes import BoringModel\n\n\n"
        "class Mine(BoringModel):\n"
        "    def on_train_end(self):\n"
        "        open(f'rank{self.global_rank}', 'w').write(str(self.layer.weight.double().sum().item()))\n"
    )
    script = Path(sys.executable).parent / "dopt"
    options = TASK.replace("lightning.pytorch.demos.boring_classes.BoringModel", "mine.Mine").split()
    short = ["--trainer.max_steps=4", "--trainer.limit_val_batches=1", "--trainer.devices=2"]
    environment = {k: v for k, v in os.environ.items() if k not in ("LOCAL_RANK", "PYTHONPATH")}
    strategy = ["--trainer.strategy=diloco", "--trainer.strategy.sync_every=2"]
    done = subprocess.run(
        [str(script), "fit", *options, *short, *strategy, "--trainer.enable_progress_bar=false"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "rank0").exists()
    assert (tmp_path / "rank1").exists()
