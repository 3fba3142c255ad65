"""Download single files of a data set of the Hugging Face hub, so that each lies on the disk once."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import huggingface_hub
from filelock import FileLock

from lightning_dopt.files import first_line, is_hidden
from lightning_dopt_command import atomic

from ..errors import InputError
from ..workers import Bar
from .cache import key_of
from .card import FILES, Card
from .choice import Selection, Wanted, select
from .formats import announce, decompress, format_of, size_of_copy

_AT_ONCE = 4


class Repository:
    """The newest revision of a data set, or without a connection the last one that this machine has seen.

    Args:
        name: Such as ``timm/imagenet-1k-wds``.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._folder = huggingface_hub.cached_assets_path("lightning_dopt", "datasets", name)
        listing = self._listing()
        self._revision = {"repo_type": "dataset", "revision": listing.get("revision")}
        self.files: dict[str, Any] = listing.get("files", {})
        """The size and the hash of each file; empty if the hub has never answered."""

    def _listing(self) -> Any:
        note = self._folder / "files.json"
        try:
            revision = huggingface_hub.dataset_info(self.name, timeout=60).sha
            tree = huggingface_hub.list_repo_tree(self.name, recursive=True, revision=revision, repo_type="dataset")
            visible: list[Any] = [each for each in tree if not any(map(is_hidden, each.path.split("/")))]
        except Exception as error:  # of the hub or the network
            if not note.exists():
                return {}  # `datasets` then finds the set in its own cache, or reports the cause
            print(f"warning: using {self.name} as it was at the last start: {first_line(error)}", file=sys.stderr)
            return json.loads(note.read_bytes())
        files = {each.path: {"size": each.size, "hash": each.blob_id} for each in visible if hasattr(each, "size")}
        listing = {"revision": revision, "files": files}
        atomic.write(note, json.dumps(listing).encode())
        return listing

    def card(self, names: Sequence[str], config: str | None) -> Card:
        """Return what the data set says about these files."""
        return Card(names, self._download([name for name in FILES if name in self.files]), config)

    def select(self, card: Card, wanted: Wanted, uses: Collection[str]) -> Selection:
        """Choose among the shards as in a local folder, and download those for some uses.

        Raises:
            InputError: the choice or a download has failed, or the disk has no room.
        """
        found = select(Path(), card, wanted, is_on_hub=True)
        needed = [source for source in found.sources if source.split in uses] or found.sources
        files = self._download([source.name for source in needed])
        found.sources = [source._replace(file=files[source.name]) for source in needed]
        return found

    def _download(self, names: Sequence[str]) -> dict[str, Path]:
        if due := {name for name in names if format_of(Path(name)) and not self._local(name)}:
            size = sum(self.files[name]["size"] for name in due)
            folder = Path(huggingface_hub.constants.HF_HUB_CACHE) if min(due).endswith(".tar") else self._folder
            folder.mkdir(parents=True, exist_ok=True)
            announce(f"The download of {len(due):,} shard(s) of {self.name}", size, folder, "HF_HOME")
        try:
            with ThreadPoolExecutor(_AT_ONCE) as threads:
                files = Bar(threads.map(self._fetch, names), "downloading", len(names), unit="file")
                return dict(zip(names, files, strict=True))
        except Exception as error:  # of the hub, the network or the disk
            raise InputError(f"--data.path={self.name}: cannot be downloaded: {first_line(error)}") from error

    def _own(self, name: str) -> Path:
        return self._folder / key_of(self.files[name]["hash"]) / Path(name).name

    def _local(self, name: str) -> Path | None:
        if self._own(name).exists():
            return self._own(name)
        shared = huggingface_hub.try_to_load_from_cache(self.name, name, **self._revision)
        return Path(shared) if isinstance(shared, str) else None

    def _fetch(self, name: str) -> Path:
        if found := self._local(name):
            return found
        if name.endswith(".tar") or not format_of(Path(name)):
            return Path(huggingface_hub.hf_hub_download(self.name, name, **self._revision))
        # A compressed shard is replaced by its copy, so it cannot lie in the cache that other programs use.
        own = self._own(name)
        own.parent.mkdir(exist_ok=True)
        with FileLock(own.with_name("lock")):
            if not own.exists():
                folder = own.with_name("download")
                file = Path(huggingface_hub.hf_hub_download(self.name, name, local_dir=folder, **self._revision))
                if size_of_copy(file):
                    decompress(file, own)
                else:
                    file.replace(own)
                shutil.rmtree(folder)
        return own
