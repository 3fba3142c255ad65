"""Run a command on a node of ``dopt slow``, with all packets for other nodes routed through node 0.

These are the paths of a hosted run, without its relay: the kernel of node 0 forwards each packet at once.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from lightning_dopt_command.slow.links import INTERFACE, address

_HUB = "10.78.0.1"
"""The address of node 0 within the tunnel."""
_SETTINGS = Path("/proc/sys/net/ipv4")


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True)


def main() -> None:
    node = int(os.environ["NODE_RANK"])
    # The switch delivers by a packet's destination, so only a tunnel takes it to node 0 first. That adds 3 % to its bytes.
    remote = f"remote {address(0)}" if node else ""
    ip(f"link add name star type vxlan id 1 dstport 4789 dev {INTERFACE} {remote}")
    ip(f"addr add 10.78.0.{node + 1}/24 dev star")
    ip("link set dev star up")
    # A packet and its answer use different interfaces.
    for interface in ("all", "star", INTERFACE):
        (_SETTINGS / "conf" / interface / "rp_filter").write_text("0")
    if node == 0:
        (_SETTINGS / "ip_forward").write_text("1")
    else:
        for other in set(range(1, int(os.environ["WORLD_SIZE"]))) - {node}:
            ip(f"route add {address(other)} via {_HUB} dev star src {address(node)}")
    os.execvp(sys.argv[1], sys.argv[1:])


if __name__ == "__main__":
    main()
