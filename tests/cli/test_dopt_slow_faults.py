"""``dopt slow`` with losses, NAT and outages, and with a hosted run."""

import json
import sys

import pytest

from lightning_dopt_command.slow.faults import Faults
from tests.support.slow_command import _nodes, _quiet_forks, needs_nodes, python, run  # noqa: F401

NAT = """
import os, socket, time
def unreachable(*address):
    with socket.socket() as link:
        link.settimeout(0.3)
        return link.connect_ex(address) != 0
closed = socket.create_server(("", 29501))
if os.environ["RANK"] == "0":
    link, (peer, _) = socket.create_server(("", 29500)).accept()
    assert link.makefile("rb").read(300_000) == bytes(300_000)
    print(peer, unreachable(peer, 29501), unreachable("node1", 29501))
    link.sendall(b"!")
    link.recv(1)
else:
    while (link := socket.socket()).connect_ex(("node0", 29500)):
        time.sleep(0.02)
    link.sendall(bytes(300_000))
    assert link.recv(1) == b"!"
    print(link.getsockname()[0], unreachable("node0", 29501))
"""

LOSS = """
import json, os, socket, struct, time
if os.environ["RANK"] == "0":
    link = socket.create_server(("", 29500)).accept()[0]
    link.sendall(bytes(3_000_000))
    link.recv(1)
    resent = struct.unpack_from("I", link.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104), 100)[0]
    control = link.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).strip(bytes(1)).decode()
    print(json.dumps([resent, control]))
else:
    while (link := socket.socket()).connect_ex(("node0", 29500)):
        time.sleep(0.02)
    assert len(link.makefile("rb").read(3_000_000)) == 3_000_000
"""

OUTAGE = """
import os, pathlib, select, socket, time
if os.environ["RANK"] == "0":
    link = socket.create_server(("", 29500)).accept()[0]
    pathlib.Path("cut").touch()
    link.sendall(b"?")
    assert not select.select([link], [], [], 0.5)[0]
    os.remove("cut")
    assert link.recv(1) == b"?"
else:
    while (link := socket.socket()).connect_ex(("node0", 29500)):
        time.sleep(0.02)
    link.sendall(link.recv(1))
"""


@pytest.mark.slow
@needs_nodes
def test_nat_passes_only_connections_to_an_open_port(tmp_path):
    status, out, err = run(tmp_path, "--nat", *python(NAT))
    assert status == 0, err
    assert sorted(out.splitlines()) == ["10.77.0.2 True True", "[1] 192.168.1.2 True"]


@pytest.mark.slow
@needs_nodes
def test_lost_packets_are_sent_again_without_bbr(tmp_path):
    status, out, err = run(tmp_path, "--loss", "2", *python(LOSS))
    assert status == 0, err
    resent, control = json.loads(out)
    assert resent >= 10  # of 2,000 packets, 40 are lost on average
    assert control in ("cubic", "reno")


@pytest.mark.slow
@needs_nodes
def test_a_file_cuts_the_link_while_it_exists(tmp_path):
    status, _, err = run(tmp_path, "--outage-file", "cut", *python(OUTAGE))
    assert status == 0, err


def test_outages_begin_and_end():
    faults = Faults(outages=((1, 2), (5, 1)))
    assert [second for second in range(8) if faults.is_cut(second)] == [1, 2, 5]


@pytest.mark.parametrize(
    "words", [("--open", "80"), ("--outage", "5"), ("--loss", "101"), ("--per-node", "2", "--hosted")]
)
def test_bad_options_are_refused_in_one_line(tmp_path, words):
    status, _, err = run(tmp_path, *words, "--", "true")
    assert status == 2
    assert words[0] in err
    assert len(err.splitlines()) == 1


HOSTED = """
import asyncio, os, pathlib
from lightning_dopt_command.store import stores
async def main():
    assert not {"RANK", "MASTER_ADDR", "GLOO_SOCKET_IFNAME"} & set(os.environ)
    store = stores.open_store(os.environ["DOPT_STORE"])
    await store.put("here/" + os.environ["DOPT_SITE"], b"")
    while len(await store.keys("here")) < 3:
        await store.changed(1)
    pathlib.Path(os.environ["DOPT_DIR"], "joined").touch()
    await store.close()
asyncio.run(main())
"""


@pytest.mark.slow
@needs_nodes
@pytest.mark.parametrize(
    ("words", "folder"), [("--nat --loss 1 --outage 0:1", "dopt_run/node{}"), ("--disks d", "d/node{}/dopt_run")]
)
def test_hosted_nodes_meet_at_node_0(tmp_path, words, folder):
    status, _, err = run(tmp_path, "-n", "3", "--hosted", *words.split(), *python(HOSTED))
    assert status == 0, err
    assert all((tmp_path / folder.format(node) / "joined").exists() for node in range(3))
    names = sorted(path.name for path in (tmp_path / folder.format(0) / "objects" / "here").iterdir())
    assert [name.partition("-")[0] for name in names] == ["node0", "node1", "node2"]


CONGESTION = """
import asyncio, os
from lightning_dopt_command.store import stores
async def main():
    store = stores.open_store(os.environ["DOPT_STORE"])
    open(os.environ["DOPT_DIR"] + "/joined", "w").close()
    await store.put("anything", b"")
    print("sends with", store._link.congestion, store._link.host_congestion)
    await store.put("here/" + os.environ["DOPT_SITE"], b"")
    while len(await store.keys("here")) < 2:
        await store.changed(1)
    await store.close()
asyncio.run(main())
"""


@pytest.mark.slow
@needs_nodes
@pytest.mark.parametrize("words", ["--loss 1", "--loss 1 --nat"])
def test_a_hosted_run_that_loses_packets_gets_no_bbr(tmp_path, words):
    status, out, err = run(tmp_path, "--hosted", *words.split(), *python(CONGESTION))
    assert status == 0, err
    (line,) = (line for line in out.splitlines() if line.startswith("[1] sends with"))
    assert line.split()[-2:] in (["cubic", "cubic"], ["reno", "reno"])


@pytest.mark.slow
@needs_nodes
def test_a_host_finds_the_address_of_its_interface(tmp_path):
    _, _, err = run(tmp_path, "-n", "1", "--", sys.executable, "-m", "lightning_dopt_command", "host", "--", "true")
    assert "serving at 10.77.0.1:29600" in err
    assert "10.77.0.1 is a private address" in err
