"""Keys, proxies and errors of buckets, against a mock of S3 on loopback. No test asks any other address for keys."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import sys
import threading
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from lightning_dopt.cli import main
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.credentials import settings
from lightning_dopt_command.store.stores import RefusedError, open_store
from tests.support import s3
from tests.support.real_sites import in_fork

pytest.importorskip("obstore")
URL = "s3://runs/a"


class Mock(BaseHTTPRequestHandler):
    """Notes path, key and region of each request. It has no objects, and gives ``server.error`` if that is set."""

    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        signed = re.search(r"Credential=([^/]*)/\d+/([^/]*)", self.headers.get("Authorization", ""))
        self.server.seen.append((self.path, *(signed.groups() if signed else ())))
        status, body = self.server.answer(self)
        self.send_response(status)
        self.send_header("x-amz-bucket-region", "eu-west-1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_HEAD = answer  # noqa: N815

    def log_message(self, *_):
        pass


def error(status, code):
    return status, f'<?xml version="1.0" encoding="UTF-8"?>\n<Error><Code>{code}</Code></Error>'.encode()


@pytest.fixture
def server(tmp_path, monkeypatch):
    made = ThreadingHTTPServer(("127.0.0.1", 0), Mock)
    made.seen, made.answer, made.url = [], lambda _: error(404, "NoSuchKey"), f"http://127.0.0.1:{made.server_port}"
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT", "HTTPS_PROXY"):
        monkeypatch.setenv(name, made.url)
    (tmp_path / ".aws").mkdir()
    threading.Thread(target=made.serve_forever, args=(0.01,), daemon=True).start()
    yield made
    made.shutdown()
    made.server_close()


def get(options):
    """The result of a read, or its error."""

    async def read():
        try:
            assert settings(URL, options).config["endpoint"].startswith("http://127.0.0.1:")  # before any request
            return await open_store(URL, options).get("key")
        except (OSError, ValueError) as failure:
            return failure

    return in_fork(read)


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [(400, "ExpiredToken"), (403, "RequestTimeTooSkewed"), (503, "SlowDown")])
def test_errors_have_the_code_of_the_store_in_one_line(server, status, code):
    server.answer = lambda _: error(status, code)
    failure = get(s3.options(server.server_port))
    assert isinstance(failure, RefusedError) == (status != 503)
    assert code in str(failure)
    assert "\n" not in str(failure)


@pytest.mark.slow
def test_a_bucket_in_another_region_is_refused_with_its_region(server):
    server.answer = lambda _: error(301, "PermanentRedirect")
    failure = get(s3.options(server.server_port))
    assert isinstance(failure, RefusedError)
    assert "AWS_REGION=eu-west-1" in str(failure)


@pytest.mark.slow
def test_a_denied_deletion_is_a_refusal(server):
    denied = "<Error><Key>a/key</Key><Code>AccessDenied</Code><Message>no</Message></Error>"
    server.answer = lambda _: (200, f"<DeleteResult>{denied}</DeleteResult>".encode())

    async def delete():
        with pytest.raises(RefusedError, match="AccessDenied"):
            await open_store(URL, s3.options(server.server_port)).delete(["key"])

    in_fork(delete)


@pytest.mark.slow
def test_options_of_the_client_and_a_proxy(server, monkeypatch):
    behind = s3.options(server.server_port)
    assert get(behind | {"allow_http": True, "timeout": "1h", "client_options": {"user_agent": "lab"}}) is None
    assert get(behind | {"proxy_url": server.url}) is None
    monkeypatch.setenv("AWS_PROXY_URL", server.url)
    assert get(behind) is None
    through_proxy = f"{server.url}/runs/a/key"
    assert [path for path, *_ in server.seen] == ["/runs/a/key", through_proxy, through_proxy]
    for bad in ({"nonsense": 1}, {"timeout": "soon"}):
        assert isinstance(get(behind | bad), ValueError)


@pytest.mark.slow
def test_a_provider_of_keys_and_no_keys(server):
    def provider():
        return {"access_key_id": "provided", "secret_access_key": "dummy", "token": None, "expires_at": None}

    place = {"endpoint": server.url, "region": "here"}
    assert "there are no keys" in str(get(place))
    assert get(place | {"credential_provider": provider}) is None
    assert server.seen == [("/runs/a/key", "provided", "here")]


@pytest.mark.slow
def test_profiles_with_keys_a_process_and_sso(server, tmp_path, monkeypatch):
    pytest.importorskip("boto3")
    later = datetime.now(timezone.utc) + timedelta(hours=2)
    (tmp_path / "keys.json").write_text(json.dumps({"Version": 1, "AccessKeyId": "run", "SecretAccessKey": "dummy"}))
    sources = {
        "default": "aws_access_key_id = stored\naws_secret_access_key = dummy",
        "profile process": f"credential_process = {sys.executable} -c \"print(open('{tmp_path}/keys.json').read())\"",
        "profile sso": f"sso_start_url = {server.url}\nsso_region = us-east-1\nsso_account_id = 1\nsso_role_name = r",
    }
    text = "".join(f"[{name}]\n{keys}\nregion = there\nendpoint_url = {server.url}\n" for name, keys in sources.items())
    (tmp_path / ".aws" / "config").write_text(text)
    monkeypatch.setenv("AWS_ENDPOINT_URL_SSO", server.url)
    cache = tmp_path / ".aws" / "sso" / "cache"
    monkeypatch.setattr("botocore.credentials.SSOProvider._SSO_TOKEN_CACHE_DIR", str(cache))  # HOME is read on import
    assert get({}) is None
    assert get({"profile": "process", "region": "here"}) is None
    monkeypatch.setenv("AWS_PROFILE", "sso")
    assert "the AWS profile 'sso' has no keys" in str(get({}))  # not logged in
    cache.mkdir(parents=True)
    token = {"accessToken": "dummy", "expiresAt": later.isoformat()}
    (cache / f"{hashlib.sha1(server.url.encode()).hexdigest()}.json").write_text(json.dumps(token))
    role = {
        "accessKeyId": "role",
        "secretAccessKey": "dummy",
        "sessionToken": "t",
        "expiration": later.timestamp() * 1e3,
    }
    server.answer = lambda request: (
        (200, json.dumps({"roleCredentials": role}).encode())
        if "federation" in request.path
        else error(404, "NoSuchKey")
    )
    assert get({}) is None
    assert [signed for path, *signed in server.seen if path == "/runs/a/key"] == [
        ["stored", "there"],
        ["run", "here"],
        ["role", "there"],
    ]


@pytest.mark.slow
def test_a_running_site_takes_the_keys_that_a_tool_has_written(server, tmp_path):
    pytest.importorskip("boto3")
    keys = "[default]\naws_access_key_id = {}\naws_secret_access_key = dummy\n"
    (tmp_path / ".aws" / "credentials").write_text(keys.format("old"))
    server.answer = lambda _: error(400, "ExpiredToken") if server.seen[-1][1] == "old" else error(404, "NoSuchKey")

    async def read():
        client = Client(open_store(URL, {"endpoint": server.url}), 30.0, print)
        client.establish("run.json")
        (tmp_path / ".aws" / "credentials").write_text(keys.format("new"))
        return await client.read("key")

    assert in_fork(read) is None
    assert (server.seen[0][1], server.seen[-1][1]) == ("old", "new")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["status", "stop", "export"])
def test_commands_take_store_options(server, command, tmp_path):
    words = [command, URL, *[str(tmp_path / "model")] * (command == "export")]

    async def run():
        with pytest.raises(SystemExit):
            await asyncio.to_thread(main, [*words, "--store_options", json.dumps(s3.options(server.server_port))])

    in_fork(run)
    assert server.seen == [("/runs/a/run.json", s3.KEY, "us-east-1")]
