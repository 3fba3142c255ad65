"""The Windows builds of Python, torch and this package's wheel, run by Debian's Wine on x86-64.

Wine garbles an IPv6 form of the loopback address, which torch dials first. So all that may train starts in a :class:`Sandbox`.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = Path(os.environ.get("DOPT_WINE", ROOT / ".venv-wine"))
WINDOWS = FOLDER / "python"
PACKAGES = WINDOWS / "Lib" / "site-packages"
LOADER, SERVER = Path("/usr/lib/wine/wine64"), Path("/usr/lib/wine/wineserver64")
PYTHON = [str(LOADER), str(WINDOWS / "python.exe")]
DOPT = [str(LOADER), str(WINDOWS / "Scripts" / "dopt.exe")]
VERSION = "3.11"
EXTRAS = ("recipes", "finetune", "report", "sites", "test")
EXTRAS += ("diffusion", "split", "graphs", "agents", "sorting", "quantize", "trl")  # "elastic" has no wheel

# NumPy calls functions that only Microsoft's runtime has. The others would open windows, or ask for downloads.
_NATIVE = ("ucrtbase", "vcruntime140", "vcruntime140_1", "msvcp140", "msvcp140_atomic_wait")
_DISABLED = ("mscoree", "mshtml", "winemenubuilder.exe", "winedbg.exe")
_DISABLED += ("mountmgr.sys",)  # each look at a file would wait for it


def missing():
    """Return what this machine lacks for Wine; ``None`` if nothing."""
    if not LOADER.exists():
        return "needs Debian's packages wine and wine64"
    absent = [name for name in ("micromamba", "ld", "ip", "unshare", "nsenter", "chrt") if shutil.which(name) is None]
    return f"needs the program {absent[0]}" if absent else None


def variables():
    """Return the environment of a Windows process."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "DOPT_"))}
    return inherited | {
        "WINEPREFIX": str(FOLDER / "prefix"),
        "WINELOADER": str(LOADER),
        "WINEDEBUG": "-all",
        "WINEPATH": ";".join(path(WINDOWS / name) for name in (".", "Scripts", "Library/bin")),
        "WINEDLLOVERRIDES": f"{','.join(_NATIVE)}=n,b;{','.join(_DISABLED)}=d",
        "KMP_AFFINITY": "disabled",  # Wine 8 cannot tell OpenMP about NUMA nodes
        "OMP_NUM_THREADS": "1",
    }


def path(file):
    """Return the name by which Windows knows a file of this machine."""
    return "Z:" + os.path.abspath(file).replace("/", "\\")


class Sandbox:
    """A network namespace with loopback only. Wine's server, which makes all sockets of Windows, runs there too."""

    def __enter__(self):
        subprocess.run([SERVER, "--wait"], env=variables(), check=True)
        holding = "ip link set lo up && echo ready && exec cat"
        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        self._holder = subprocess.Popen(
            ["unshare", *as_root, "--net", "sh", "-c", holding], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        if not self._holder.stdout.readline():
            raise OSError("cannot create a network namespace")
        # Under the suite's policy for batch jobs, each call to Wine's server would wait for a time slice.
        self.enter = ["chrt", "--other", "0", "nsenter", f"--target={self._holder.pid}", "--net"]
        if as_root:
            self.enter += ["--user", "--preserve-credentials"]
        self._start_server()
        return self

    def _start_server(self):
        subprocess.run([*self.enter, SERVER, "--persistent"], env=variables(), check=True)
        # Wine's services start with the first program, and would keep the pipe of its output open.
        silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        subprocess.run([*self.enter, LOADER, "cmd", "/c", "exit"], env=variables(), check=True, **silent)

    def restart_server(self):
        """Free the ports of killed processes. Wine's server can keep a socket on which such a process has waited."""
        subprocess.run([SERVER, "--kill"], env=variables(), check=True)
        subprocess.run([SERVER, "--wait"], env=variables(), check=True)
        self._start_server()

    def __exit__(self, *_):
        """End the Windows processes of this folder, and no others."""
        subprocess.run([SERVER, "--kill"], env=variables(), check=False)
        self._holder.communicate()

    def start(self, command, log, env=None, **options):
        """Start a command whose output goes to a file, or to ours. Windows' Python needs pipes for that."""
        options.setdefault("stdin", subprocess.PIPE)
        words = [*self.enter, *map(str, command)]
        process = subprocess.Popen(
            words, env=variables() | (env or {}), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options
        )
        with contextlib.nullcontext() if log is None else open(log, "wb") as file:
            process.copier = subprocess.Popen(["cat"], stdin=process.stdout, stdout=file)
        process.stdout.close()
        return process

    def check(self, command, **options):
        if self.start(command, None, **options).wait():
            raise OSError(f"{' '.join(map(str, command))} has failed")


def set_up():
    """Install what is missing, and the wheel of the present sources.

    The extras are left out, since Lightning would import several of them at each start.
    """
    done = FOLDER / "constraints.txt"
    pins = (ROOT / "constraints.txt").read_bytes()
    if not (done.exists() and done.read_bytes() == pins):
        shutil.rmtree(FOLDER, ignore_errors=True)
        _install_python()
        install_libraries()
        (FOLDER / "prefix").mkdir()
        with Sandbox() as sandbox:
            sandbox.check([LOADER, "winecfg", "-v", "win10"])
        done.write_bytes(pins)
    _install_wheel()


def _install_python():
    with tempfile.TemporaryDirectory() as cache:
        words = ["create", "--yes", "--quiet", "--root-prefix", cache, "--prefix", WINDOWS, "--platform", "win-64"]
        words += ["--override-channels", "--channel", "conda-forge", "--always-copy", f"python={VERSION}"]
        subprocess.run(["micromamba", *words], check=True)
    # Packages without a platform land in Linux's folders, and Wine cannot tell lib from Lib.
    for name in ("lib", "bin"):
        shutil.rmtree(WINDOWS / name, ignore_errors=True)

    # Libraries in Rust get random bytes from ProcessPrng, which Wine 8 lacks. An older function does the same.
    exports = FOLDER / "random.def"
    exports.write_text("LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng=advapi32.SystemFunction036\n")
    library = WINDOWS / "bcryptprimitives.dll"
    subprocess.run(["ld", "-m", "i386pep", "--shared", "--entry=0", f"--output={library}", exports], check=True)


def install_libraries(extras=()):
    """Install the requirements with uv, which unlike pip evaluates their markers for another system."""
    pins = ["--constraint", ROOT / "constraints.txt"]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", *pins, "uv"], check=True)
    words = ["--python-platform", "x86_64-pc-windows-msvc", "--python-version", VERSION, "--only-binary", ":all:"]
    words += ["--target", PACKAGES, *pins, "--requirements", ROOT / "pyproject.toml"]
    words += [f"--extra={name}" for name in extras]
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "--quiet", *words, "pip"], check=True)


def _install_wheel():
    """The build takes a copy, since others may build in the repository meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        sources = Path(folder, "sources")
        for name in ("lightning_dopt", "lightning_dopt_command", "recipes"):
            shutil.copytree(ROOT / name, sources / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, sources)
        subprocess.run([sys.executable, "-m", "uv", "build", "--quiet", "--wheel", "-o", folder, sources], check=True)
        (wheel,) = Path(folder).glob("*.whl")
        # Only Windows' own pip writes dopt.exe, and it takes long.
        if not Path(DOPT[-1]).exists():
            with Sandbox() as sandbox:
                words = ["--disable-pip-version-check", "install", "--quiet", "--no-index", "--no-deps", "--no-compile"]
                sandbox.check([*PYTHON, "-m", "pip", *words, path(wheel)], cwd=folder)
        for name in ("lightning_dopt", "lightning_dopt_command"):
            shutil.rmtree(PACKAGES / name)
        shutil.unpack_archive(wheel, PACKAGES, "zip")
