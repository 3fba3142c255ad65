"""What a bucket's answers mean, and how a command at a bucket ends. A small server on loopback gives the answers."""

import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from lightning_dopt_command.store.stores import RefusedError, open_store
from tests.support import s3
from tests.support.real_sites import in_fork

pytest.importorskip("obstore")
pytestmark = pytest.mark.slow


class Answers(BaseHTTPRequestHandler):
    """The name of the bucket has the status and the code."""

    def do_GET(self):
        status, code = self.path.split("/")[1].split("-")
        body = f"<?xml version='1.0'?>\n<Error><Code>{code}</Code></Error>".encode()
        self.send_response(int(status))
        self.send_header("x-amz-bucket-region", "eu-south-1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self):
        self.do_GET()

    def log_message(self, *_):
        pass


@pytest.fixture
def options():
    with ThreadingHTTPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield s3.options(server.server_port)
        server.shutdown()


def test_answers_from_400_to_499_are_refusals_unless_they_mean_try_again(options):
    refused = ["400-ExpiredToken", "400-InvalidBucketName", "402-Unpaid", "403-AccessDenied", "405-MethodNotAllowed"]
    elsewhere = ["301-PermanentRedirect", "400-IllegalLocationConstraintException"]
    passing = ["400-RequestTimeout", "408-Timeout", "409-Conflict", "429-SlowDown", "500-InternalError", "503-SlowDown"]

    async def refusals():
        lines = {}
        for answer in (*refused, *elsewhere, *passing):
            with pytest.raises(OSError, match=r"\w") as raised:
                await open_store(f"s3://{answer}/run", options).get("key")
            if isinstance(raised.value, RefusedError):
                lines[answer] = str(raised.value)
        return lines

    lines = in_fork(refusals)
    assert list(lines) == refused + elsewhere
    assert [answer for answer, line in lines.items() if "AWS_REGION=eu-south-1" in line] == elsewhere


HELD_UP = """
import asyncio, threading, time
from lightning_dopt_command import main

deliver = asyncio.BaseEventLoop.call_soon_threadsafe
is_exiting = threading.Event()

def held_up(*args, **options):
    handle = deliver(*args, **options)
    if isinstance(threading.current_thread(), threading._DummyThread):
        is_exiting.wait()
        for _ in range(50):
            time.sleep(0.001)
    return handle

asyncio.BaseEventLoop.call_soon_threadsafe = held_up
try:
    main(["status", "s3://404-NoSuchKey/run"])
finally:
    is_exiting.set()
"""


def test_a_command_keeps_its_status_if_a_thread_of_obstore_is_held_up(options):
    variables = os.environ | s3.environment(options)
    done = subprocess.run([sys.executable, "-c", HELD_UP], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (2, "dopt status: s3://404-NoSuchKey/run: no run was found\n")
