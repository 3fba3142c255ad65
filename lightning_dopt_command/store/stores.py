"""Places that all sites can read and write: a folder, a bucket of S3, Google Cloud Storage or Azure, or a host."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import errno
import os
import re
import sys
import threading
import time
import urllib.error
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from typing_extensions import Self, override

from lightning_dopt_command import atomic
from lightning_dopt_command.errors import Refusal, RefusalError, as_refusal
from lightning_dopt_command.store import packs
from lightning_dopt_command.store.credentials import settings
from lightning_dopt_command.store.host import invitation, pasted
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

SCHEMES = ("s3", "gs", "az")
EXTRA = "pip install obstore boto3 safetensors cryptography"
STALL = 60.0
"""Seconds for which a bucket may send no byte of an answer."""
SLOW_UPLOAD = 16 << 10
"""Bytes per second that an upload to a bucket is expected to reach, until a slower one has shown otherwise."""
_NEVER = timedelta(days=365)  # obstore has no value that turns a timeout off
_REFUSED = re.compile(
    r"AccessDenied|status code: (?!408|409|412|425|429|499)4\d\d(?!.*<Code>RequestTimeout<)", re.DOTALL
)
"""How ``obstore`` reports an answer from 400 to 499, except those that mean "try again". A denied deletion has status 200."""
_REDIRECTED = re.compile(r"performing \w+ (https?://\S+) .*(redirect without LOCATION|LocationConstraint)", re.DOTALL)
"""How it reports S3's answers for a bucket in another region, with the address of the request."""
_EXIT_SECONDS = 2.0


class RefusedError(OSError, Refusal):
    """The store refuses a request. At a site's start this means a wrong address or wrong keys, later a passing fault."""


class NoCreateError(RefusedError):
    """The store cannot create an object only if it is absent."""


class RewoundError(RefusedError):
    """The run was taken back to an earlier step, so this process has a history that no longer exists."""

    def __init__(self, line: str = "") -> None:
        super().__init__(line or "the run was taken back to an earlier step, so this machine has to start again")


class Closing:
    """Lets ``async with`` close an object."""

    async def close(self) -> None:
        """Release connections."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Store(Closing, ABC):
    """Objects by key. Keys are paths with ``/``; a reader sees an object whole or not at all."""

    url: str
    witness: str | None = None
    """The key of an object that is known to exist. While it is missing, the store is away."""
    bills = True
    """Whether requests may cost money, unless it :attr:`pushes`."""
    pushes = False
    """Whether the store tells this process of new objects, so that looking for them costs no request."""

    @abstractmethod
    async def put(self, key: str, data: bytes) -> None:
        """Write an object."""

    @abstractmethod
    async def create(self, key: str, data: bytes) -> bool:
        """Write an object unless it exists. ``False`` means that it exists, perhaps from an earlier try of this call."""

    @abstractmethod
    async def get(self, key: str) -> bytes | None:
        """Read an object; ``None`` if there is none."""

    async def keys(self, folder: str) -> list[str]:
        """List the keys below a folder, at any depth and in any order. The newest may be missing."""
        return list(await self.lengths(folder))

    @abstractmethod
    async def lengths(self, folder: str) -> dict[str, int]:
        """:meth:`keys`, with the length of each object."""

    @abstractmethod
    async def delete(self, keys: Sequence[str]) -> None:
        """Delete those of the objects that exist."""

    async def keys_after(self, folder: str, key: str) -> list[str]:
        """List the :meth:`keys` that sort after one."""
        return [found for found in await self.keys(folder) if found > key]

    def is_full(self) -> bool:
        """Return whether the store has said that it has no room."""
        return False

    async def changed(self, seconds: float) -> None:
        """Pause between two looks at the store. One that :attr:`pushes` returns as soon as an object has appeared."""
        await asyncio.sleep(seconds)

    def silence(self) -> float | None:
        """Return the seconds since the last sign of life from the store; ``None`` if only whole requests tell."""
        return None

    def served(self) -> int | None:
        """Return the bytes that the store has sent to other machines, if this machine is its host."""
        return None

    async def clock(self) -> float | None:
        """Ask the store for its time, in seconds since the epoch; ``None`` if it has no clock."""
        return None


def check_url(url: object, owner: str) -> str:
    """Return the address of a store as text.

    Raises:
        ValueError: ``url`` is neither a path nor the address of a bucket or a host.
    """
    text = os.fspath(url) if isinstance(url, str | os.PathLike) else ""
    scheme, found, rest = text.partition("://")
    is_path = bool(text) and not found
    is_address = scheme in (*SCHEMES, invitation.SCHEME, "file") and bool(rest.strip("/"))
    if not (is_path or is_address):
        raise RefusalError(f"{owner}(url={url!r}): must be a folder, or s3://, gs:// or az:// with a bucket and a path")
    return text


def open_store(url: str, options: Mapping[str, Any] | None = None, is_named: bool = True) -> Store:
    """Return the store at an address, without connecting to it. ``options`` are those of :class:`BucketStore`.

    A host that has finished keeps serving only for the connections that are named after their machine.

    Raises:
        ValueError: the address is a host's, and the environment has no valid invitation.
    """
    from lightning_dopt_command.store import series  # it imports this module

    whole, number = series.split(url)
    if number is not None:
        return series.store_of(open_store(whole, options, is_named), number)
    if url.startswith(f"{invitation.SCHEME}://"):
        return _open_host(url, os.environ.get("DOPT_SITE", "") if is_named else "")
    if url.partition("://")[0] in SCHEMES and "://" in url:
        return BucketStore(url, options or {})
    return FolderStore(url.removeprefix("file://"))


def _open_host(url: str, name: str) -> Store:
    from lightning_dopt_command.store.host.store import HostStore  # imports aiohttp, and this module

    word = os.environ.get(invitation.VARIABLE)
    if not word:
        raise RefusalError(f"{url}: a host needs its invitation; start with `dopt join`, or set {invitation.VARIABLE}")
    address = url.partition("://")[2].rstrip("/")
    return HostStore(pasted.parse(word).at(address), name)


class FolderStore(Store):
    """A folder, local or mounted. A file is written under a hidden name, flushed, and then linked or renamed."""

    bills = False

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.root = Path(path).expanduser().absolute()
        self.url = str(path)

    @override
    async def put(self, key: str, data: bytes) -> None:
        await asyncio.to_thread(self._write, key, data, replace=True)

    @override
    async def create(self, key: str, data: bytes) -> bool:
        return await asyncio.to_thread(self._write, key, data, replace=False)

    @override
    async def get(self, key: str) -> bytes | None:
        return await asyncio.to_thread(self._read, self.root / key)

    @override
    async def keys(self, folder: str) -> list[str]:
        """List also the hidden files of writers that were killed, so that they are deleted."""
        return await asyncio.to_thread(self._keys, folder)

    @override
    async def lengths(self, folder: str) -> dict[str, int]:
        return await asyncio.to_thread(self._lengths, folder)

    @override
    async def delete(self, keys: Sequence[str]) -> None:
        await asyncio.to_thread(self._delete, keys)

    def _read(self, path: Path) -> bytes | None:
        try:
            with self._refusals(), held.open_to_read(path) as file:
                return file.read()
        except FileNotFoundError:
            self._require_mount()
            return packs.read(path)

    def _write(self, key: str, data: bytes, replace: bool) -> bool:
        path = self.root / key
        self._require_mount()
        with self._refusals():
            self._make_folders(path.parent)
            try:
                with atomic.replacing(path, rename=held.replace if replace else self._link) as temporary:
                    temporary.write_bytes(data)
                    to_disk(temporary)
            except FileExistsError:
                return False
            return True

    def _require_mount(self) -> None:
        """Raise an error if the witness is missing. An empty mount point must not be taken for an empty store."""
        if self.witness is not None and not (self.root / self.witness).exists():
            raise as_refusal(OSError(f"{self.witness} is missing; is the folder mounted?"))

    def _make_folders(self, folder: Path) -> None:
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except FileExistsError as error:
            if os.path.isfile(error.filename) or os.path.islink(error.filename):
                raise
            raise as_refusal(OSError(f"another machine has just removed {error.filename}")) from error

    def _link(self, temporary: Path, path: Path) -> None:
        try:
            os.link(temporary, path)  # unlike a rename, a link fails if the name exists
        except OSError as error:
            if error.errno in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
                raise NoCreateError(f"{self.url}: the file system has no hard links") from error
            raise

    def _keys(self, folder: str) -> list[str]:
        def failed(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError | NotADirectoryError):
                raise error

        with self._refusals():
            walk = list(os.walk(self.root / folder, onerror=failed))
        self._require_mount()
        keys = []
        for inner, _, names in walk:
            prefix = "".join(f"{name}/" for name in Path(inner).relative_to(self.root).parts)
            keys += [prefix + name for name in names]
        return keys

    def _lengths(self, folder: str) -> dict[str, int]:
        found = {}
        for key in self._keys(folder):
            with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                found[key] = (self.root / key).stat().st_size
        return found

    def _delete(self, keys: Sequence[str]) -> None:
        with self._refusals():
            for key in keys:
                held.remove(self.root / key)
        folders = {folder for key in keys for folder in Path(key).parents if folder.parts}
        for folder in sorted(folders, reverse=True):  # inner ones first
            with contextlib.suppress(OSError):  # not empty
                (self.root / folder).rmdir()

    @contextlib.contextmanager
    def _refusals(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EROFS, errno.ENOTDIR, errno.EEXIST):
                raise RefusedError(f"{self.url}: {error.strerror}; use a folder that you can write to") from error
            raise


class BucketStore(Store):
    """A path in a bucket, through ``obstore``.

    A download ends only when no byte arrives. ``obstore`` does not tell how far an upload is, so the time for an upload
    follows those of similar length: one that runs out of time is repeated with twice as much.

    Args:
        url: ``s3://``, ``gs://`` or ``az://``, with bucket and path.
        options: Settings of ``obstore`` and its client, such as ``endpoint`` and ``proxy_url``; its ``credential_provider``;
            or the ``profile`` of AWS. It also reads the provider's usual environment variables.

    Raises:
        ImportError: ``obstore`` is not installed.
        ValueError: ``obstore`` does not accept the address or an option.
        RuntimeError: this process is a fork of one that has used a bucket.
    """

    _process: int | None = None

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        try:
            from obstore import exceptions
        except ImportError as error:
            raise ImportError(f"{url}: buckets need obstore: {EXTRA}") from error
        if BucketStore._process not in (None, os.getpid()):  # requests would wait for threads that only the parent has
            raise RuntimeError(
                f"{url}: a fork of a process that has used a bucket cannot use one; use start_method='spawn'"
            )
        self.url = url
        self._options = options
        self._errors = exceptions
        self._upload_seconds: dict[int, float] = {}
        """The time that uploads have turned out to need, by the bit length of their size."""
        self._connect()

    def _connect(self) -> None:
        from obstore.store import from_url

        self._connected = time.monotonic()
        found = settings(self.url, self._options)
        self._from_profile = found.from_profile
        self._proxy = found.client.get("proxy_url")
        self._has_own_timeout = "timeout" in found.client
        # The default is 30 s for a whole request. The clock of read_timeout also runs while a healthy upload is sent.
        reading = {"timeout": _NEVER, "read_timeout": timedelta(seconds=STALL)}
        writing = {"timeout": _NEVER}
        make: Any = from_url
        # No retries here: Client repeats requests itself.
        common = {"config": found.config, "credential_provider": found.provider, "retry_config": {"max_retries": 0}}
        try:
            reader = make(self.url, client_options=reading | found.client, **common)
            writer = make(self.url, client_options=writing | found.client, **common)
        except BaseException as error:
            if not isinstance(error, Exception) and type(error).__name__ != "PanicException":  # of Rust
                raise
            raise RefusalError(f"{self.url}, with the options {sorted(self._options)}: {_line(error)}") from error
        self._reader = reader
        self._writer = writer

    @override
    async def put(self, key: str, data: bytes) -> None:
        with self._translated():
            await self._upload(key, data, "overwrite")

    @override
    async def create(self, key: str, data: bytes) -> bool:
        with self._translated():
            try:
                await self._upload(key, data, "create")
            except (self._errors.AlreadyExistsError, self._errors.PreconditionError):
                return False
            except (self._errors.BaseError, NotImplementedError) as error:
                if isinstance(error, NotImplementedError) or "501 Not Implemented" in str(error):
                    raise NoCreateError(f"{self.url}: {_line(error)}") from error
                raise
        return True

    @override
    async def get(self, key: str) -> bytes | None:
        with self._translated():
            try:
                return bytes(await (await self._reader.get_async(key)).bytes_async())
            except (FileNotFoundError, self._errors.NotFoundError):
                return None

    @override
    async def keys_after(self, folder: str, key: str) -> list[str]:
        with self._translated():
            return [entry["path"] for entry in await self._reader.list(folder, offset=key).collect_async()]

    @override
    async def lengths(self, folder: str) -> dict[str, int]:
        with self._translated():
            return {entry["path"]: entry["size"] for entry in await self._reader.list(folder).collect_async()}

    @override
    async def delete(self, keys: Sequence[str]) -> None:
        with self._translated():
            try:
                await self._reader.delete_async(list(keys))
            except (FileNotFoundError, self._errors.NotFoundError):
                # Another site has deleted one of them, and the rest may still be there.
                if len(keys) > 1:
                    for key in keys:
                        await self.delete([key])

    async def _upload(self, key: str, data: bytes, mode: str) -> None:
        upload = asyncio.ensure_future(self._writer.put_async(key, data, mode=mode, use_multipart=False))
        if self._has_own_timeout:
            await upload
            return
        size = len(data).bit_length()
        began = time.monotonic()
        seconds = max(STALL + len(data) / SLOW_UPLOAD, self._upload_seconds.get(size, 0.0))
        try:
            done, _ = await asyncio.wait([upload], timeout=seconds)
        finally:
            upload.cancel()
        if not done:
            self._upload_seconds[size] = 2 * seconds
            raise as_refusal(
                OSError(f"the upload of {key} has no answer after {seconds:.0f} s; the next try gets twice the time")
            )
        upload.result()
        self._upload_seconds[size] = 4 * (time.monotonic() - began)  # the next may be twice as long, and share the link

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        """Convert the errors of ``obstore`` into an ``OSError`` with one line."""
        BucketStore._process = os.getpid()
        errors = self._errors
        try:
            yield
        except (FileNotFoundError, errors.NotFoundError) as error:
            raise RefusedError(f"{self.url}: the bucket is not found; does it exist? ({_line(error)})") from error
        except errors.BaseError as error:
            if redirected := _REDIRECTED.search(str(error)):
                region = self._region(redirected[1])
                raise RefusedError(f"{self.url}: the bucket is in another region; set AWS_REGION={region}") from error
            denied = isinstance(error, errors.PermissionDeniedError | errors.UnauthenticatedError)
            if not (denied or _REFUSED.search(str(error))):
                raise as_refusal(OSError(_line(error))) from error
            if self._from_profile and time.monotonic() - self._connected > 1.0:  # a tool may have written new keys
                with contextlib.suppress(ValueError):
                    self._connect()
            advice = "check the keys, permissions and region"
            if "TimeTooSkewed" in str(error):
                advice = "check this machine's clock"
            raise RefusedError(f"{self.url}: access is denied; {advice} ({_line(error)})") from error

    def _region(self, address: str) -> str:
        """Repeat a request without keys. S3 names the region in a header, which ``obstore`` does not pass on."""
        proxies = {"http": self._proxy, "https": self._proxy} if self._proxy else None
        opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies))
        unknown = "<its region>"
        try:
            opener.open(urllib.request.Request(address, method="HEAD"), timeout=STALL).close()
        except urllib.error.HTTPError as answer:
            with answer:
                return answer.headers.get("x-amz-bucket-region", unknown)
        except OSError:
            pass
        return unknown


@atexit.register
def _let_threads_leave() -> None:
    """Wait for the threads of ``obstore`` that have delivered a result. One that is still in Python at its end aborts it."""
    deadline = time.monotonic() + _EXIT_SECONDS
    own = {thread.ident for thread in threading.enumerate() if not isinstance(thread, threading._DummyThread)}
    while BucketStore._process is not None and time.monotonic() < deadline:
        time.sleep(0.02)  # comes first, since a thread that waits for the interpreter's lock has no frame yet
        if own.issuperset(sys._current_frames()):
            return


def _line(error: BaseException) -> str:
    """Return an error in one line, with the store's own code and message first."""
    text = str(error)
    parts = []
    for tag in ("Code", "Message"):
        found = re.search(f"<{tag}>([^<]{{1,200}})</{tag}>", text)
        if found:
            parts.append(found[1])
    first = re.split(r"<\?xml|<Error>|\n", text)[0].rstrip(": ") or type(error).__name__
    if len(first) > 300:
        first = f"{first[:150]} ... {first[-150:]}"
    line = ": ".join([*parts, first])
    return " ".join(line.split())
