"""``dopt host`` and ``dopt join`` on loopback. The commands are small scripts without torch."""

import json
import os
import signal
import socket
import sys
import textwrap
import time
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import lightning_dopt_command as dopt
from lightning_dopt_command.hosted import addresses
from lightning_dopt_command.store.host import invitation
from tests.support.hosted_commands import PRELUDE, ROOT, python, until
from tests.support.hosted_commands import machines as machines

Invitation = invitation.Invitation

REPORTS = """
(here / "seen").write_text(json.dumps({k: v for k, v in os.environ.items() if k.startswith("DOPT_")}))
join()
"""
VISITS = """
import asyncio
from lightning_dopt_command.store import stores
async def visit():
    store = stores.open_store(os.environ["DOPT_STORE"])
    (here / "founder").write_bytes(await store.get("founder") or b"nobody")
    join()
    while not (here / "end").exists():
        await asyncio.sleep(0.01)
    await store.put("last", b"round")
    os._exit(0)  # without a goodbye of its own
asyncio.run(visit())
"""


def mode(path):
    return os.stat(path).st_mode & 0o777


@pytest.mark.slow
def test_both_commands_give_their_command_the_run(machines):
    began = time.time()
    host = machines.host("--address", "host.invalid:443", *python(REPORTS + "until('end')"))
    word = machines.word()
    assert f"  dopt join INVITATION -- {sys.executable} -c " in host.said
    assert word not in host.said
    assert Invitation.parse(word).address == "host.invalid:443"
    inside = f"127.0.0.1:{machines.port}"
    joiner = machines.join(word, "--address", inside, "--name", "home", *python(REPORTS))
    assert joiner.status() == 0
    Path("end").touch()
    assert host.status() == 0
    name = machines.seen("a")["DOPT_SITE"]
    common = {"DOPT_STORE": f"dopt://{inside}", "DOPT_INVITATION": Invitation.parse(word).at(inside).word}
    of_host, of_joiner = machines.seen("a"), machines.seen("b")
    assert began <= float(of_host.pop("DOPT_STARTED")) <= float(of_joiner.pop("DOPT_STARTED")) <= time.time()
    assert of_host == common | {"DOPT_SITE": name, "DOPT_DIR": str(machines.folder / "a")}
    assert of_joiner == common | {"DOPT_SITE": "home", "DOPT_DIR": str(machines.folder / "b")}
    assert Path("a/objects/founder").read_text() == name
    assert {mode(path) for path in ("a/invitation", "a/machine.json", "b/machine.json")} == {0o600}
    assert joiner.said == f"dopt join: reached dopt://{inside}; this machine is home\n"


@pytest.mark.slow
def test_only_a_terminal_gets_the_invitation(machines):
    screen, terminal = os.openpty()
    machines.host(
        setting=f"import os; os.dup2({terminal}, 1); os.write(2, b'dopt join INVITATION')", pass_fds=[terminal]
    )
    shown = b""
    while b" -- " not in shown:
        shown += os.read(screen, 1000)
    assert f"dopt join {machines.word()} -- ".encode() in shown
    os.close(screen)
    os.close(terminal)


@pytest.mark.slow
@pytest.mark.parametrize("pieces", [1, 3])
def test_a_pasted_invitation_leaves_the_list_of_processes(machines, pieces):
    machines.host()
    word = machines.word()
    parts = textwrap.wrap(word, len(word) // pieces + 1)
    joiner = machines.join(*parts, *python("join(); (here / 'there').touch(); until('end')"))
    machines.has("b/there")
    launcher = psutil.Process(joiner.process.pid)
    lines = [" ".join(process.cmdline()) for process in (launcher, *launcher.children(recursive=True))]
    assert not [part for part in parts if part in " ".join(lines)]
    Path("end").touch()
    assert joiner.status() == 0


@pytest.mark.slow
def test_invitation_and_name_survive_restarts_and_a_folder_may_change_its_role(machines):
    assert machines.host(*python(REPORTS)).status() == 0
    word, name = machines.word(), machines.seen("a")["DOPT_SITE"]
    assert name.startswith(socket.gethostname()[:1])
    host = machines.host()
    assert machines.word() == word
    assert not Path("a/objects/founder").exists()
    assert machines.join(*python(REPORTS), variables={"DOPT_INVITATION": word}).status() == 0
    other = machines.seen("b")["DOPT_SITE"]
    assert other != name
    host.process.terminate()
    assert host.status() == 0

    machines.host(*python("join(); until('end')"), folder="b")
    assert Path("b/objects/founder").read_text() == other
    assert machines.start("join", "b/invitation", "--dir", "a", *python(REPORTS)).status() == 0
    assert machines.seen("a")["DOPT_SITE"] == name
    assert machines.seen("a")["DOPT_INVITATION"] == machines.word("b") != word


@pytest.mark.slow
@pytest.mark.parametrize("store", ["s3://bucket/run", "shared"])
def test_joining_a_bucket_passes_no_invitation_on(machines, store):
    Path("shared").mkdir()
    assert machines.join(store, *python(REPORTS), variables={"DOPT_INVITATION": "earlier"}).status() == 0
    assert machines.seen("b")["DOPT_STORE"] == store.replace("shared", str(machines.folder / "shared"))
    assert "DOPT_INVITATION" not in machines.seen("b")


def test_a_machine_without_torch_refuses_to_export_in_one_line(machines):
    export = machines.start("export", "a", "model", setting="sys.modules['torch'] = None")
    assert export.status() == 2
    assert export.said == "dopt export: needs torch; install it, or run this command on a machine that trains\n"


@pytest.mark.slow
def test_a_folder_and_a_port_serve_one_launcher(machines):
    machines.host()
    in_folder = machines.start("join", "a/invitation", "--dir", "a", "--", "true")
    on_port = machines.start("host", "--dir", "c", "--port", machines.port, "--bind", "127.0.0.1")
    for second, option in ((in_folder, "--dir a is in use"), (on_port, "--port")):
        assert second.status() == 2
        (line,) = second.said.splitlines()
        assert option in line


@pytest.mark.slow
def test_each_wrong_invitation_has_its_own_line_that_does_not_repeat_it(machines):
    machines.host()
    word = machines.word()
    right = Invitation.parse(word)
    cases = {
        "wrong certificate": [replace(right, fingerprint=bytes(32)).word],
        "wrong invitation": [replace(right, secret=bytes(16)).word],
        "mistyped or cut short": [word[:-9]],
        "this is not an invitation": [word[3:]],
        "unknown option": [f"--invitation={word}"],
        "--address": [word, "--address", f"{word}:0"],
    }
    for expected, words in cases.items():
        joiner = machines.join(*words, *python(REPORTS))
        assert joiner.status() == 2
        (line,) = joiner.said.splitlines()
        assert expected in line
        assert words[0][20:60] not in line
    assert not Path("b/seen").exists()


IMPATIENT = "import lightning_dopt_command.hosted.joining as j; j.PATIENCE = j.REMIND_SECONDS = 0"


@pytest.mark.slow
def test_a_machine_waits_for_its_host(machines):
    assert machines.host("--", "true").status() == 1
    interrupted = machines.join("a/invitation", *python(REPORTS), setting=IMPATIENT).says("unreachable")
    interrupted.process.send_signal(signal.SIGINT)
    assert interrupted.status() == 130
    assert "Traceback" not in interrupted.said
    assert "own copy" not in interrupted.said

    Path("b/own/0123/rounds").mkdir(parents=True)
    Path("b/own/0123/rounds/0000000008").touch()
    waiting = machines.join("a/invitation", *python(REPORTS), setting=IMPATIENT)
    until(lambda: waiting.said.count("unreachable") >= 2)
    assert "`dopt host --dir b -- ...` continues from this machine's own copy" in waiting.said
    assert not Path("b/seen").exists()
    machines.host()
    assert waiting.status() == 0
    assert Path("b/seen").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "words", "status", "starts", "last_line"),
    [
        ("join(); sys.exit(7)", [], 7, 4, "failed with status 7, and will not be restarted (--restarts 3)"),
        ("join(); sys.exit(7)", ["--restarts", "0"], 7, 1, "will not be restarted (--restarts 0)"),
        ("join(); n == 2 or os.kill(os.getpid(), 9)", [], 0, 2, "died of SIGKILL; starting it again (1 of 3)"),
        ("n == 2 or join(); sys.exit(7)", [], 7, 2, "failed with status 7 before it joined the run"),
        ("pass", [], 1, 1, 'without joining the run: it must train with strategy="slow_link"'),
        ("join(); os.kill(os.getpid(), 15)", [], 143, 1, ""),
    ],
)
def test_only_a_crash_after_joining_is_restarted(machines, script, words, status, starts, last_line):
    joiner = machines.join(".", *words, *python(f"n = count()\n{script}"))
    assert joiner.status() == status
    assert len(Path("b/starts").read_text()) == starts
    lines = joiner.said.splitlines()
    assert last_line in lines[-1] if last_line else not lines


@pytest.mark.slow
def test_a_command_that_trains_alone_is_reported_while_it_runs(machines):
    impatient = "import lightning_dopt_command.hosted.launcher as launcher; launcher.JOIN_SECONDS = 0"
    joiner = machines.join(".", *python("until('end')"), setting=impatient)
    joiner.says("has not joined the run after 0 s; without a strategy of lightning_dopt it never will")
    Path("end").touch()
    assert joiner.status() == 1
    assert len(joiner.said.splitlines()) == 2


SAVES = """
got = []
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: got.append(number))
count(), join()
while signal.SIGUSR1 not in got:
    (here / f"got{len(got)}").touch()
    time.sleep(0.01)
(here / "saved").write_text(str(got))
sys.exit(5)
"""


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGHUP"])
def test_a_signal_arrives_once_and_nothing_is_restarted(machines, name):
    import fcntl
    import pty
    import termios

    number = signal.Signals[name]

    def take_terminal():
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        signal.signal(number, signal.SIG_DFL)  # the suite may run under nohup

    terminal, its_end = pty.openpty()
    host = machines.host(*python(SAVES), stdin=its_end, preexec_fn=take_terminal)
    machines.has("a/joined")
    if number == signal.SIGINT:
        os.write(terminal, b"\x03")
    else:
        os.killpg(host.process.pid, number)
    machines.has("a/got1")
    host.process.send_signal(signal.SIGUSR1)  # it is passed on after any second copy
    assert host.status() == 5
    assert json.loads(Path("a/saved").read_text()) == [signal.SIGINT if number == 2 else signal.SIGTERM, signal.SIGUSR1]
    assert Path("a/starts").read_text() == "."
    os.close(terminal)
    os.close(its_end)


@pytest.mark.slow
def test_sigterm_reaches_the_trainer_behind_a_shell(machines):
    script = "signal.signal(15, lambda *_: (time.sleep(0.2), open('saved', 'w'), sys.exit())); join(); until('never')"
    joiner = machines.join(".", "--", "sh", "-c", '"$0" -c "$1"; true', sys.executable, PRELUDE + script)
    machines.has("b/joined")
    joiner.process.terminate()
    assert joiner.status() == 143
    assert Path("saved").exists()


@pytest.mark.slow
def test_ctrl_z_suspends_the_command_too(machines):
    joiner = machines.join(".", *python("(here / 'pid').write_text(str(os.getpid())); join(); until('end')"))
    machines.has("b/joined")
    joiner.process.send_signal(signal.SIGTSTP)
    for pid in (Path("b/pid").read_text(), joiner.process.pid):
        until(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())  # noqa: B023
    Path("end").touch()
    joiner.process.send_signal(signal.SIGCONT)
    assert joiner.status() == 0


HOLDS_A_LOCK = """
import fcntl
lock = open("held", "w")
fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
subprocess.Popen(["sleep", "1000"], pass_fds=[lock.fileno()])
"""


@pytest.mark.slow
def test_nothing_outlives_a_killed_launcher(machines):
    import fcntl

    in_own_session = 'subprocess.Popen(["sleep", "1000"], pass_fds=[lock.fileno()], start_new_session=True)'
    joiner = machines.join(".", *python(f"{HOLDS_A_LOCK}{in_own_session}; join(); until('never')"))
    machines.has("b/joined")
    os.killpg(joiner.process.pid, signal.SIGKILL)
    with open("held") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)


@pytest.mark.slow
def test_a_restart_finds_no_process_of_the_crashed_command(machines):
    joiner = machines.join(".", "--restarts", "1", *python(f"{HOLDS_A_LOCK}join(); sys.exit(count() + 10)"))
    assert joiner.status() == 12


def visited(machines, **options):
    """Return a host that has finished, and a machine that has not."""
    host = machines.host("--name", "first", *python("join(); until('end')"), **options)
    joiner = machines.join("a/invitation", "--name", "second", *python(VISITS))
    machines.has("b/joined")
    assert Path("b/founder").read_text() == "first"
    return host, joiner


@pytest.mark.slow
def test_the_host_serves_until_the_others_have_finished(machines):
    host, joiner = visited(machines)
    Path("end").touch()
    host.says("still serves second")
    Path("b/end").touch()
    assert (joiner.status(), host.status()) == (0, 0)
    assert Path("a/objects/last").read_text() == "round"
    assert host.said.endswith("the other machines have finished\n")


@pytest.mark.slow
def test_the_host_serves_a_machine_that_is_still_starting(machines):
    host = machines.host(*python("join(); until('end')"))
    machines.join("a/invitation", "--name", "second", *python(f"until('loaded')\n{VISITS}")).says("reached")
    Path("end").touch()
    host.says("still serves second;")
    Path("b/end").touch()
    Path("loaded").touch()
    assert host.status() == 0
    assert Path("a/objects/last").read_text() == "round"
    assert host.said.endswith("the other machines have finished\n")


@pytest.mark.slow
def test_a_host_that_has_never_joined_keeps_no_machine_waiting(machines):
    host = machines.host(*python("until('end')"))
    machines.join("a/invitation", *python("until('the model of the host')")).says("reached")
    Path("end").touch()
    assert host.status() == 1
    assert "without joining the run" in host.said.splitlines()[-1]


@pytest.mark.slow
def test_the_host_does_not_wait_for_ever_for_a_dead_machine(machines):
    host, joiner = visited(
        machines, setting="import lightning_dopt_command.hosted.hosting as h; h.LINGER_SECONDS = 0.3"
    )
    joiner.process.kill()
    Path("end").touch()
    assert host.status() == 0
    assert "no sign of second for 0.3 s" in host.said


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("host python train.py", "put -- before the command"),
        ("host --port 0", "--port 0: must be from 1 to 65535"),
        ("host --bind everywhere", "--bind everywhere: must be an IP address"),
        ("host --restarts -1", "--restarts -1: must be at least 0"),
        ("host --name a/b", "--name 'a/b': must be"),
        ("host -- no-such-program", "no-such-program: command not found"),
        ("host --dir file/run", f"--dir {Path('file/run')}: {'Not a directory' if os.name == 'posix' else ''}"),
        ("join -- true", "needs the invitation"),
        ("join s3://bucket/run", "add the command after --"),
        ("join s3://bucket/run --address localhost:1 -- true", "--address only works together with an invitation"),
        ("join ftp://bucket/run -- true", "s3://, gs:// or az://"),
        ("join run/invitaton -- true", "is not an invitation, a file that contains one, or an existing folder"),
        ("join file -- true", "is not an invitation, a file that contains one, or an existing folder"),
    ],
)
def test_bad_input_ends_with_one_line(tmp_path, monkeypatch, capfd, words, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DOPT_INVITATION", raising=False)
    Path("file").touch()
    with pytest.raises(SystemExit) as end:
        dopt.main([sys.executable if word == "true" else word for word in words.split()])
    assert end.value.code == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize("address", ["10.0.0.5", "192.168.1.2", "172.17.0.2", "100.64.0.1", "fd00::1", "127.0.0.1"])
def test_an_address_that_the_internet_does_not_reach_gets_advice(address):
    assert "--address HOST:PORT" in addresses.advice(address, 29600)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_the_name_of_a_strategy_needs_no_import_and_another_sitecustomize_still_runs(machines, tmp_path, package):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "sitecustomize.py").write_text("NOTE = 'kept'")
    script = (
        f"import sitecustomize, {package} as L\n"
        "assert 'lightning_dopt' not in sys.modules\n"
        "strategy = L.Trainer(strategy='slow_link', accelerator='cpu').strategy\n"
        "print(type(strategy).__name__, isinstance(strategy, L.strategies.Strategy), sitecustomize.NOTE)\n"
        "join()"
    )
    host = machines.host(*python(script), variables={"PYTHONPATH": f"{tmp_path / 'own'}:{ROOT}"})
    assert host.status(280) == 0, host.said
    assert "SiteStrategy True kept" in host.said


@pytest.mark.slow
def test_names_that_differ_only_in_case_are_one_name(machines):
    machines.host("--name", "lab", *python("join(); until('never')"))
    guest = machines.join("a/invitation", "--name", "Lab", *python("join()"))
    assert guest.status() == 2
    assert "--name Lab: another machine of the run has this name" in guest.said


@pytest.mark.slow
def test_a_disk_without_locks_is_refused_in_one_line(machines):
    setting = (
        "import errno, fcntl\ndef flock(*_):\n  raise OSError(errno.ENOLCK, 'No locks available')\nfcntl.flock = flock"
    )
    host = machines.start("host", "--dir", "a", "--bind", "127.0.0.1", "--port", machines.port, setting=setting)
    assert host.status() == 2
    (line,) = host.said.splitlines()
    assert "--dir a cannot be locked" in line
