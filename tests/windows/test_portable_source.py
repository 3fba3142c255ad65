"""What the source must not leave to the system, and the rules of Windows as far as any system can try them."""

import ast
import ctypes
import os
import signal
import subprocess
import sys
from pathlib import PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from unittest import mock

import pytest

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.strategies import SlowLinkStrategy
from lightning_dopt.strategies.machine import script
from lightning_dopt_command import main, system
from lightning_dopt_command.system import files, held, power, signals, terminal
from tests.windows.wine import ROOT


def lacks_encoding(node):
    if not isinstance(node, ast.Call) or any(keyword.arg == "encoding" for keyword in node.keywords):
        return False
    if isinstance(node.func, ast.Name):
        is_binary = any(isinstance(mode, ast.Constant) and "b" in str(mode.value) for mode in node.args[1:2])
        return node.func.id == "open" and not is_binary
    name = getattr(node.func, "attr", "")
    if name == "open":
        return [getattr(mode, "value", None) for mode in node.args] in (["r"], ["w"], ["a"], ["x"])
    return (name, len(node.args)) in (("read_text", 0), ("write_text", 1))


@pytest.mark.parametrize("package", ["lightning_dopt", "lightning_dopt_command", "recipes"])
def test_every_text_file_has_a_named_encoding(package):
    found = [
        f"{file.relative_to(ROOT)}:{node.lineno}"
        for file in (ROOT / package).rglob("*.py")
        if file.parent.name != "slow"  # only for Linux
        for node in ast.walk(ast.parse(file.read_bytes()))
        if lacks_encoding(node)
    ]
    assert not found


def test_paths_of_windows_get_the_order_of_linux():
    names = ["a/z.txt", "B.txt", "a b/x.txt", "a.txt", "a/B/c.txt", "Z/a.txt", "é.txt"]
    on_linux = [str(path) for path in sorted(map(PurePosixPath, names))]
    assert [path.as_posix() for path in sorted(map(PureWindowsPath, names))] != on_linux
    assert [path.as_posix() for path in files.in_order(map(PureWindowsPath, names))] == on_linux


@pytest.mark.parametrize("path", [r"C:\data\cats", "d:/data", r"\\server\share", r"..\data", "/data"])
def test_a_path_of_any_system_is_no_hyperparameter(path):
    assert script._is_path(path)


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    monkeypatch.setattr(system, "IS_LINUX", False)
    monkeypatch.setattr(system, "CAN_FORK", False)
    monkeypatch.setattr(system, "NAME", "Windows")


@pytest.mark.parametrize(
    ("word", "typed"),
    [
        (r"C:\runs\a.ckpt", r"C:\runs\a.ckpt"),
        ("--model.lr=1e-3", "--model.lr=1e-3"),
        ("my run", '"my run"'),
        ("C:\\my runs\\", '"C:\\my runs\\\\"'),
        ("a,b", '"a,b"'),
        ("a&b", '"a&b"'),
        ("-c.yaml", '"-c.yaml"'),
        ("", '""'),
    ],
)
def test_words_for_cmd_and_powershell(windows, word, typed):
    assert terminal.quote(word) == typed


def test_the_shell_of_this_system_passes_a_printed_command_on():
    words = ["my run", "C:\\my runs\\", "a&b", "[1, 2]", "a|b>c", ""]
    command = terminal.join([sys.executable, "-S", "-c", "import sys; print(sys.argv[1:])", *words])
    assert subprocess.check_output(command, shell=True, text=True).strip() == str(words)


@pytest.fixture
def scanner(windows, monkeypatch):
    """A list with the number of renames that still fail."""
    left, replace = [0], os.replace

    def refusing(source, target):
        left[0] -= 1
        if left[0] >= 0:
            raise PermissionError(13, "Access is denied")
        replace(source, target)

    monkeypatch.setattr(os, "replace", refusing)
    return left


def save(path, content):
    def write(part):
        with open(part, "wb") as file:
            file.write(content)

    whole_files.replace(path, write)


def test_a_save_outlasts_a_scanner(scanner, tmp_path):
    scanner[0] = 3
    save(tmp_path / "last.ckpt", b"new")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"last.ckpt": b"new"}


@pytest.mark.skipif(not system.IS_WINDOWS, reason="other systems replace and delete open files")
@pytest.mark.parametrize(("change", "left"), [(lambda path: save(path, b"new"), [b"new"]), (held.remove, [])])
def test_a_change_waits_for_a_real_reader(change, left, tmp_path, monkeypatch):
    save(tmp_path / "last.ckpt", b"old")
    with open(tmp_path / "last.ckpt", "rb") as reader:
        monkeypatch.setattr(held, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: reader.close()))
        change(tmp_path / "last.ckpt")
        assert reader.closed
    assert [file.read_bytes() for file in tmp_path.iterdir()] == left


def test_a_reader_that_stays_costs_neither_the_old_file_nor_the_new(scanner, tmp_path, monkeypatch):
    save(tmp_path / "last.ckpt", b"old")
    monkeypatch.setattr(held, "PATIENCE", 0.02)
    scanner[0] = 10**9
    with pytest.raises(OSError, match=r"another program holds .*last.ckpt open, so the new file is .*last.ckpt.new"):
        save(tmp_path / "last.ckpt", b"new")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {
        "last.ckpt": b"old",
        "last.ckpt.new": b"new",
    }


def test_a_closing_console_asks_once_to_stop_and_waits(tmp_path, monkeypatch):
    waits = []
    monkeypatch.setattr(signals, "time", SimpleNamespace(sleep=waits.append))
    file = tmp_path / "requests"
    assert [signals.on_console_event(str(file), event) for event in (0, 2, 2)] == [False, True, True]
    assert file.read_bytes() == bytes([signal.SIGTERM])
    assert len(waits) == 2
    assert min(waits) > 5


@pytest.mark.skipif(not system.IS_WINDOWS, reason="asks Windows for the state of the thread")
def test_windows_is_kept_awake():
    previous_state = ctypes.WinDLL("kernel32").SetThreadExecutionState
    with power.kept_awake():
        assert previous_state(ctypes.c_uint32(0x80000001)) & 1
    assert not previous_state(ctypes.c_uint32(0x80000000)) & 1


def test_a_mac_is_kept_awake_within_the_block(monkeypatch):
    monkeypatch.setattr(power, "sys", SimpleNamespace(platform="darwin"))
    with mock.patch("shutil.which"), mock.patch("subprocess.Popen") as start:
        process = start.return_value.__enter__.return_value
        with power.kept_awake():
            start.assert_called_once_with(["caffeinate", "-i", "-w", str(os.getpid())])
            process.kill.assert_not_called()
    process.kill.assert_called_once()


def test_what_needs_linux_is_refused_in_one_line(windows, capfd):
    with pytest.raises(ValueError, match=r"^SlowLinkStrategy\(start_method='fork'\): Windows cannot fork; [^\n]*$"):
        SlowLinkStrategy(start_method="fork")
    with pytest.raises(SystemExit, match="125"):
        main(["slow", "--mbit=10", "--", sys.executable])
    assert capfd.readouterr().err.startswith("dopt slow: needs Linux, not Windows;")
