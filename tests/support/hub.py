"""A stand-in for the data sets of the Hugging Face hub: the part of its HTTP interface that ``datasets`` uses, on loopback."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

COMMIT = "a" * 40


@contextmanager
def serving(name: str, files: dict[str, bytes], cache: Path, sent: list[str] | None = None) -> Iterator[dict[str, str]]:
    """Serve one data set, and note downloads in ``sent``. Yield the variables with which a new process reaches no other host."""
    entries = {
        path: {"type": "file", "path": path, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
        for path, content in files.items()
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path)
            asked = parse_qs(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode())
            file = re.fullmatch(rf"/datasets/{name}/resolve/\w+/(.+)", path)
            if re.fullmatch(rf"/api/datasets/{name}(/revision/\w+)?", path):
                self.reply({"id": name, "sha": COMMIT, "siblings": [{"rfilename": each} for each in files]})
            elif re.fullmatch(rf"/api/datasets/{name}/tree/\w+/?", path):
                self.reply(list(entries.values()))
            elif path.startswith(f"/api/datasets/{name}/paths-info/"):
                self.reply([entries[each] for each in asked.get("paths", ()) if each in entries])
            elif file and file[1] in files:
                if sent is not None and self.command == "GET":
                    sent.append(file[1])
                self.reply(files[file[1]])
            else:
                self.reply({}, error="EntryNotFound" if f"/{name}/" in path else "RepoNotFound")

        do_HEAD = do_POST = do_GET  # noqa: N815

        def reply(self, content, error: str = "") -> None:
            if not isinstance(content, bytes):
                content = json.dumps(content).encode()
            self.send_response(404 if error else 200)
            self.send_header("X-Error-Code", error)
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("ETag", f'"{hashlib.sha1(content).hexdigest()}"')
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(content)

        def log_message(self, *_) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}"
        # As a proxy this server refuses everything: `datasets` also knows hosts for statistics and previews.
        proxies = {"http_proxy": address, "https_proxy": address, "all_proxy": address, "no_proxy": "127.0.0.1"}
        try:
            yield {
                **proxies,
                **{key.upper(): value for key, value in proxies.items()},
                **dict.fromkeys(
                    ["HF_HUB_DISABLE_TELEMETRY", "HF_HUB_DISABLE_XET", "HF_HUB_DISABLE_IMPLICIT_TOKEN"], "1"
                ),
                **dict.fromkeys(["HF_UPDATE_DOWNLOAD_COUNTS", "HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE"], "0"),
                **{key: str(cache / key) for key in ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE")},
                "HF_ENDPOINT": address,
            }
        finally:
            server.shutdown()


def card(configs: dict[str, dict[str, str]]) -> bytes:
    """Return a README that names the file of each split of each configuration."""
    listed = [
        {"config_name": name, "data_files": [{"split": split, "path": path} for split, path in splits.items()]}
        for name, splits in configs.items()
    ]
    return f"---\nconfigs: {json.dumps(listed)}\n---\n".encode()
