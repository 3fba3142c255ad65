"""A real S3 server on loopback: SeaweedFS, whose program ``weed`` is on the path or in ``DOPT_WEED``."""

from __future__ import annotations

import http.client
import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from importlib.util import find_spec

from tests.support.ports import free_port

WEED = os.environ.get("DOPT_WEED") or shutil.which("weed")
MISSING = None if WEED and find_spec("obstore") else "needs obstore, and SeaweedFS: `weed` on the path or in DOPT_WEED"
BUCKET, KEY, SECRET = "runs", "dummy", "dummy-secret"
_PORTS = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]


def options(port, host="127.0.0.1"):
    """Everything that a client needs, so that it asks no other host."""
    return {
        "endpoint": f"http://{host}:{port}",
        "region": "us-east-1",
        "access_key_id": KEY,
        "secret_access_key": SECRET,
    }


def environment(given):
    """The same as variables."""
    names = {"endpoint": "AWS_ENDPOINT_URL", "region": "AWS_REGION"}
    return {names.get(name, f"AWS_{name.upper()}"): value for name, value in given.items()}


def _status(port, method, path, timeout=5):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        connection.request(method, path)
        return connection.getresponse().status
    except OSError:
        return None
    finally:
        connection.close()


@contextmanager
def server(folder):
    """Yield the port of a server with the bucket :data:`BUCKET`."""
    ports = {name: free_port() for name in _PORTS}
    folder.mkdir(parents=True, exist_ok=True)
    command = [
        WEED,
        "server",
        "-s3",
        f"-dir={folder}",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.telemetry=false",
    ]
    command += ["-s3.port.iceberg=0", "-master.volumeSizeLimitMB=1024", "-volume.max=32", "-volume.minFreeSpace=100MiB"]
    command += [f"-{part}.localSocket={part}.sock" for part in ("filer", "s3")]
    command += [f"-{name}={port}" for name, port in ports.items()]
    keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, "HOME": str(folder)}
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(command, cwd=folder, env=keys, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + 90
        while not (
            _status(ports["s3.port"], "GET", "/")
            and _status(ports["filer.port"], "POST", f"/buckets/{BUCKET}/") in (201, 409)
            # A new server answers at once, but adds no second volume for 15 s. An upload that waits for one may time out.
            and _status(ports["master.port"], "GET", f"/vol/grow?collection={BUCKET}&count=7", 60) == 200
        ):
            assert process.poll() is None, (folder / "log").read_text()[-2000:]
            assert time.monotonic() < deadline, "SeaweedFS has not started"
            time.sleep(0.2)
        yield ports["s3.port"]
    finally:
        process.kill()
        process.wait()
