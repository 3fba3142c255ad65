"""Run a module that starts a local cluster of Ray."""

import importlib.util
import os
import shutil
import subprocess
import sys

import pytest

from tests.support import tools
from tests.support.repository import ROOT


def run_with_ray(module, folder):
    """Ray runs in a network namespace with only loopback: it would probe other addresses to find its own, and its cloud."""
    if importlib.util.find_spec("ray") is None:  # an import would leave Ray in this process
        pytest.importorskip("ray")
    alone = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]
    if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.run([*alone, "true"]).returncode:
        tools.missing("Ray is only started in a network namespace")
    environment = os.environ | {
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # on any system: the node's address is loopback
        "RAY_enable_worker_prestart": "0",
        "RAY_worker_niceness": "0",  # or other tests starve them
        "GLOO_SOCKET_IFNAME": "lo",
        "PYTHONPATH": str(ROOT),
    }
    job = [sys.executable, "-m", module, folder]
    command = [*alone, "sh", "-c", 'ip link set lo up && "$@"', "-", *job]
    ended = subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True, timeout=850)
    assert ended.returncode == 0, ended.stderr[-6000:]
