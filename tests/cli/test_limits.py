"""Sizes beyond the limits are refused, and large runs are answered, by a child process with little memory and time."""

import gzip
import os
import re
import resource
import sys
import traceback
from pathlib import Path

import pytest
import yaml

from lightning_dopt import cli
from lightning_dopt.cli import large_runs
from lightning_dopt.files import limits, read_yaml
from tests.support.saved import write

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads the size of the process from /proc")


def capped(tmp_path, line, seconds=3):
    """The status and the output of a command that may take 300 MB and some seconds of a processor."""
    output = tmp_path / "output"
    if not (child := os.fork()):
        status = 1
        try:
            sys.stdout = sys.stderr = output.open("w", buffering=1)
            os.chdir(tmp_path)
            size = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() + 300 * 10**6
            for kind, most in ((resource.RLIMIT_AS, size), (resource.RLIMIT_CPU, seconds), (resource.RLIMIT_CORE, 0)):
                resource.setrlimit(kind, (most, most))
            sys.modules["torch"].set_num_threads(1)
            cli.main(line.split())
            status = 0
        except SystemExit as exit_:
            status = exit_.code or 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), output.read_text()


def chain(count, link):
    return "a0: &a0 {x: 1}\n" + "".join(f"a{k + 1}: &a{k + 1} {link.replace('*', f'*a{k}')}\n" for k in range(count))


CONFIGS = {
    "aliases": (lambda: chain(9, "[*, *, *, *, *, *, *, *, *]"), "aliases stand for more than 100,000 values"),
    "merges": (lambda: chain(40, "{<<: [*, *]}"), "aliases stand for more than 100,000 values"),
    "long texts": (lambda: f"a: &a {'x' * 10**6}\nb: [{'*a, ' * 10**4}]", "aliases stand for more than"),
    "in a text": (lambda: f"trainer: {{callbacks: '{'[' * 10**5}'}}", "nested more than 64 levels deep"),
    "depth": (lambda: "a: " + "[" * 10**6, "nested more than 64 levels deep"),
    "depth by aliases": (lambda: chain(300, "[*]"), "nested more than 64 levels deep"),
    "size": (lambda: gzip.compress(b"#" * 10**7, 1) * 100, "a configuration has at most 10 MB"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", CONFIGS)
def test_a_configuration_beyond_a_limit(kind, tmp_path):
    content, said = CONFIGS[kind]
    write(tmp_path / "a.yaml", content())
    status, output = capped(tmp_path, "fit -c a.yaml --print_config")
    assert (status, output.count("\n")) == (2, 1), output[:999]
    assert said in output


@pytest.mark.slow
def test_a_large_graph_in_a_configuration(tmp_path):
    links = [[(k - 1) % 1000, (k + 1) % 1000] for k in range(1000)]
    strategy = f"{{name: gossip, topology: {{name: FromAdjacency, links: {links}}}}}"
    write(
        tmp_path / "a.yaml",
        f"model: lightning.pytorch.demos.boring_classes.BoringModel\ntrainer: {{strategy: {strategy}}}",
    )
    status, output = capped(tmp_path, "fit -c a.yaml --print_config", seconds=15)
    assert status == 0, output
    assert yaml.safe_load(output)["trainer"]["strategy"]["init_args"]["topology"]["init_args"]["links"] == links


@pytest.mark.slow
def test_a_configuration_at_the_limits(tmp_path):
    deep = "[" * (limits.CONFIG_DEPTH - 1) + "]" * (limits.CONFIG_DEPTH - 1)
    found = read_yaml(write(tmp_path / "a.yaml", f"a: {deep}\nb: &b [{'1, ' * 999}]\nc: [{'*b, ' * 100}]"))
    assert sum(map(len, found["c"])) + len(found["c"]) == limits.ALIASED_VALUES


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("simulate diloco -n 1e9", "-n=1000000000: at most 262,144 ranks"),
        ("simulate diloco -n 1e9", "at most 262,144 ranks"),
        ("describe diloco --steps 1e15", "at most 1,000,000,000,000 steps"),
        ("simulate qsr --lr 0.01 --steps 1e9", "has no closed form, .* use at most about [0-9,]+ --steps"),
        ("simulate gossip --topology random_regular -n 100000", r"at most 16,384 ranks with RandomRegular"),
        ("describe exact_diffusion -n 100000", "a mixing matrix has at most 16,384 ranks"),
        ("simulate one_bit_adam -n 100000", "has no closed form"),  # all of its steps are in the warm-up
        ("simulate apfl -n 100000", "selects none"),
        ("simulate diloco --codec " + "[" * 10**5, "--codec, line 1: nested more than 64 levels deep"),
    ],
    ids=range(9),
)
def test_a_run_beyond_a_limit(line, said, tmp_path):
    status, output = capped(tmp_path, line)
    assert status == 2, output
    assert re.fullmatch(rf"dopt \w+: .*{said}.*\n", output), output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("simulate diloco --sync_every 100 -n 100000 --steps 1e9", r"bytes per rank +800 TB +79,999 TB"),
        ("describe gossip --topology ring -n 100000", "80 MB per step, 80 GB in the whole run"),
    ],
)
def test_a_large_run_is_answered(line, said, tmp_path):
    status, output = capped(tmp_path, line, seconds=20)
    assert status == 0, output
    assert re.search(said, output), output


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco --codec int8 --sync_every 10", "gossip --topology ring"])
def test_the_closed_form_gives_the_steps_of_the_forecast(method, capsys, monkeypatch):
    def per_step():
        cli.main(f"simulate {method} -n 12 --steps 100 --mbit 20 --ms 5".split())
        return capsys.readouterr().out

    followed = per_step()
    monkeypatch.setattr(large_runs, "QUICK", 0)
    by_formula = per_step()
    assert large_runs.LEFT_OUT in by_formula
    assert large_runs.LEFT_OUT not in followed
    assert re.search("syncs per step.*", by_formula)[0] in followed
