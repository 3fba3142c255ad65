"""``dopt slow``: nodes behind emulated links. The ranks are small scripts without torch."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

from lightning_dopt_command import slow
from lightning_dopt_command.slow import links
from tests.support.slow_command import ENVIRONMENT, needs_nodes, python, run, start
from tests.support.slow_command import _nodes as _nodes
from tests.support.slow_command import _quiet_forks as _quiet_forks


def wait_for(*paths):
    deadline = time.monotonic() + 60
    while not all(path.exists() for path in paths):
        assert time.monotonic() < deadline
        time.sleep(0.02)


TRANSFER = """
import json, os, socket, time
from lightning_dopt_command.slow import interface_bytes
if os.environ["RANK"] == "0":
    link = socket.create_server((os.environ["MASTER_ADDR"], 29500)).accept()[0]
    begun = time.monotonic()
    link.sendall(b"?")
    link.recv(1)
    asked = time.monotonic()
    link.sendall(bytes(1_000_000))
    link.recv(1)
    print(json.dumps([asked - begun, time.monotonic() - asked, interface_bytes()[0]]))
else:
    while (link := socket.socket()).connect_ex(("node0", 29500)):
        time.sleep(0.02)
    link.recv(1)
    link.sendall(b"!")
    assert len(link.makefile("rb").read(1_000_000)) == 1_000_000
    link.sendall(b"!")
"""


@pytest.mark.slow
@needs_nodes
@pytest.mark.parametrize("ms", [0, 25])
def test_links_limit_delay_and_count(tmp_path, ms):
    """Only lower bounds on times: they hold under any load."""
    status, out, err = run(tmp_path, "--mbit", "20", "--ms", str(ms), "--report", "r.json", *python(TRANSFER))
    assert status == 0, err
    round_trip, transfer, counted = json.loads(out)
    assert round_trip >= 2 * ms / 1000
    assert transfer >= 0.98 * 8e6 / 20e6
    report = json.loads((tmp_path / "r.json").read_text())
    assert 1_000_000 < counted <= report["sent"][0] < 1_200_000
    assert report["sent"][1] < 100_000
    assert report["received"][1] > 1_000_000
    assert report["statuses"] == [0, 0]
    assert f"node 0 sent {report['sent'][0] / 1e6:.2f} MB" in err


@pytest.mark.slow
@needs_nodes
def test_ranks_have_the_environment_of_torchrun_and_one_interface(tmp_path):
    script = (
        "echo $RANK $WORLD_SIZE $LOCAL_RANK $GROUP_RANK $HF_HUB_OFFLINE $(cat /proc/sys/kernel/hostname) "
        "$(tail -n +2 /proc/net/route | cut -f 1,2)"
    )
    _, out, _ = run(tmp_path, "--per-node", "2", "--", "sh", "-c", script)
    assert sorted(out.splitlines()) == [
        "0 4 0 0 1 node0 eth0 00004D0A",
        "[1] 1 4 1 0 1 node0 eth0 00004D0A",
        "[2] 2 4 0 1 1 node1 eth0 00004D0A",
        "[3] 3 4 1 1 1 node1 eth0 00004D0A",
    ]


@pytest.mark.slow
@needs_nodes
def test_each_node_has_its_own_disk_at_one_path(tmp_path):
    for _ in range(2):
        _, out, _ = run(tmp_path, "--disks", "d", "--", "sh", "-c", "echo $RANK >> log; echo $(pwd -P) $(ls)")
    assert sorted(out.splitlines()) == [f"{tmp_path}/d log", f"[1] {tmp_path}/d log"]
    assert [(tmp_path / f"d/node{k}/log").read_text() for k in range(2)] == ["0\n0\n", "1\n1\n"]
    assert sorted(path.name for path in (tmp_path / "d").iterdir()) == ["node0", "node1"]


@pytest.mark.slow
@needs_nodes
def test_hints_after_a_failure(tmp_path):
    (tmp_path / "data.txt").touch()
    status, _, err = run(tmp_path, "--disks", "d", "--", "cat", "data.txt")
    assert status == 1
    assert "data.txt is not on the disk of each node" in err
    assert "no route" not in err
    status, _, err = run(tmp_path, "--", "sh", "-c", "echo 'unset HF_HUB_OFFLINE to download' >&2; exit 3")
    assert status == 3
    assert "download models and data first" in err


SAVES = """
import os, pathlib, signal, time
got = []
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: got.append(number))
pathlib.Path("ready" + os.environ["RANK"]).touch()
while not got:
    time.sleep(0.01)
time.sleep(0.3)
pathlib.Path("saved" + os.environ["RANK"]).write_text(str(got))
"""


@pytest.mark.slow
@needs_nodes
@pytest.mark.parametrize(
    ("number", "in_shell"), [(signal.SIGTERM, False), (signal.SIGINT, False), (signal.SIGTERM, True)]
)
def test_ranks_get_a_signal_once_and_time_to_save(tmp_path, number, in_shell):
    command = ["--", "sh", "-c", '"$0" -c "$1"; true', sys.executable, SAVES] if in_shell else python(SAVES)
    process = start(tmp_path, *command)
    wait_for(tmp_path / "ready0", tmp_path / "ready1")
    os.killpg(process.pid, number)  # as a terminal does
    process.communicate(timeout=60)
    assert process.returncode == (128 + number if in_shell else 0)
    assert [(tmp_path / f"saved{rank}").read_text() for rank in range(2)] == [str([int(number)])] * 2


@pytest.mark.slow
@needs_nodes
def test_nothing_outlives_a_kill(tmp_path):
    """All processes hold the pipe of standard error, or the lock; ``communicate`` and ``flock`` wait for the last."""
    process = start(tmp_path, "--ms", "1", "--", "flock", "-s", "lock", "sh", "-c", "touch ready$RANK; sleep 100")
    wait_for(tmp_path / "ready0", tmp_path / "ready1")
    process.kill()
    process.communicate(timeout=60)
    subprocess.run(["flock", "-w", "30", tmp_path / "lock", "true"], check=True)


@pytest.mark.slow
@needs_nodes
def test_timeout_and_grace(tmp_path):
    words = ["--timeout", "1", "--grace", "0.2", "--report", "r.json"]
    status, _, err = run(tmp_path, *words, "--", "sh", "-c", "[ $RANK = 0 ] || trap '' TERM; exec sleep 100")
    assert status == 124
    assert json.loads((tmp_path / "r.json").read_text())["statuses"] == [143, 137]
    assert "not ended within --grace 0.2 s: [1]" in err


@pytest.mark.slow
@needs_nodes
@pytest.mark.parametrize(("words", "statuses"), [([], [143, 7]), (["--keep-going"], [0, 7])])
def test_a_failure_stops_the_others(tmp_path, monkeypatch, words, statuses):
    monkeypatch.setattr("lightning_dopt_command.slow.ranks.AFTER_FAILURE", 0.0)
    script = f"[ $RANK = 0 ] || exit 7; sleep {0.5 if words else 100}"
    assert slow.main([*words, "--report", f"{tmp_path}/r.json", "--", "sh", "-c", script]) == 7
    assert json.loads((tmp_path / "r.json").read_text())["statuses"] == statuses


@needs_nodes
@pytest.mark.skipif(sys.platform != "linux", reason="other systems get the line that it needs Linux")
def test_one_line_without_iproute2(monkeypatch, capfd):
    which = links.shutil.which
    monkeypatch.setattr(links.shutil, "which", lambda name, **path: None if name == "tc" else which(name, **path))
    assert slow.main(["--", "true"]) == 125
    assert capfd.readouterr().err.splitlines() == [
        "dopt slow: tc is missing: install iproute2, for example with `apt install iproute2`"
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems get the line that it needs Linux")
def test_one_line_without_the_rights(monkeypatch, capfd):
    def refuse(flags):
        raise PermissionError(1, "unshare: Operation not permitted")

    monkeypatch.setattr("lightning_dopt_command.slow.kernel.unshare", refuse)
    assert slow.main(["--", "true"]) == 125
    (line,) = capfd.readouterr().err.splitlines()
    assert "cannot make namespaces (unshare: Operation not permitted): run as root, or" in line


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("-n 2 python train.py", "add the command after --"),
        ("-n 0 -- true", "-n/--nodes: must be a whole number from 1 to 64, got '0'"),
        ("--mbit nan -- true", "--mbit: must be 0 or a number from 0.1 to 100,000"),
        ("--ms 25ms -- true", "--ms: must be a number"),
        ("--speed 3 -- true", "unknown option --speed"),
        ("-- no-such-program", "no-such-program: command not found"),
        ("--report /no/folder/r.json -- true", "must be a file in a folder that exists"),
        ("--disks / -- true", "use a different folder"),
    ],
)
def test_bad_options_end_with_one_line(capfd, words, message):
    assert slow.main(words.split()) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert message in line


@pytest.mark.slow
def test_it_imports_no_torch():
    script = "import sys, lightning_dopt_command.slow; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", script], env=ENVIRONMENT, check=True)


INTERFACES = """
import os, socket
from lightning_dopt_command import emulated
before = os.environ["GLOO_SOCKET_IFNAME"]
emulated.forget_interface()
print(*map(socket.gethostbyname, ("node0", "node1")), before, os.environ.get("GLOO_SOCKET_IFNAME"))
"""


@pytest.mark.slow
@needs_nodes
def test_a_node_has_the_hosts_file_of_debian(tmp_path):
    _, out, err = run(tmp_path, *python(INTERFACES))
    assert sorted(out.splitlines()) == ["127.0.1.1 10.77.0.2 eth0 None", "[1] 10.77.0.1 127.0.1.1 eth0 None"], err


BASELINE = """
import os, torch, torch.distributed as dist
if os.environ["RANK"] == "1":
    import lightning_dopt
    assert os.environ["_DOPT_CHOSEN_INTERFACE"] == "eth0"
dist.init_process_group("gloo")
dist.all_reduce(total := torch.ones(1))
assert total == 2
dist.destroy_process_group()
"""


@needs_nodes
@pytest.mark.slow
def test_gloo_connects_without_the_package_and_with_its_own_choice(tmp_path):
    status, _, err = run(tmp_path, *python(BASELINE))
    assert status == 0, err
