"""An invitation is accepted as mail and chat deliver it, and no error repeats its secret."""

import hashlib
import textwrap
from dataclasses import replace

import pytest

from lightning_dopt_command import main
from lightning_dopt_command.store import places
from lightning_dopt_command.store.host import pasted
from lightning_dopt_command.store.host.invitation import Invitation
from tests.support.hosted_commands import machines, python  # noqa: F401

INVITATION = Invitation("127.0.0.1", 9, hashlib.sha256(b"a").digest(), hashlib.sha256(b"b").digest()[:16])
WORD = INVITATION.word
SECRET = WORD[56:82]
FORMS = {
    "quotes": f'"{WORD}"',
    "sentence": f"\ufeff\u201c{WORD.capitalize()}\u201d.",
    "capitals": WORD.upper(),
    "wrapped": f"{WORD[:60]}\r\n{WORD[60:]}",
    "reply": "\n> ".join(textwrap.wrap(WORD, 20)),
    "command": f"dopt join {WORD} -- python src/train.py",
}


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
def test_a_pasted_invitation_is_found(text, tmp_path):
    assert places.locate(text).invitation == INVITATION
    assert pasted.reassembled(["status", *text.split()]) == ["status", WORD]
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be"):
        (tmp_path / "mail").write_text(f"Hello,\n\n{text}\n\nAnna", encoding)
        assert places.locate(str(tmp_path / "mail")).invitation == INVITATION


def test_other_arguments_stay():
    before = ["join", "--name", "dopt1"]
    after = ["--dir", "b", "--", "python", "train.py"]
    assert pasted.reassembled([*before, WORD[:60], WORD[60:], *after]) == [*before, WORD, *after]


def test_two_different_invitations_are_refused():
    assert places.locate(f"{WORD}\n> {WORD}").invitation == INVITATION
    with pytest.raises(ValueError, match="several different invitations"):
        places.locate(f"{WORD}\n> {replace(INVITATION, port=8).word}")


@pytest.mark.parametrize("command", ["join {} -- true", "status {}", "stop {}", "{}", "join -- {}"])
@pytest.mark.parametrize("text", [WORD[50:], FORMS["wrapped"][3:], FORMS["wrapped"][:-3], FORMS["reply"][:-3]], ids=len)
def test_no_error_has_a_piece_of_the_secret(command, text, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for words in (command.format(text).split(), [word.format(text) for word in command.split()]):
        with pytest.raises(SystemExit, match="2"):
            main(words)
        said = capsys.readouterr().err
        assert not any(SECRET[start : start + 6] in said for start in range(20))


@pytest.mark.slow
def test_a_wrapped_command_reaches_the_host(machines):  # noqa: F811
    machines.host()
    word = machines.word()
    assert machines.join("dopt", "join", word[:60], word[60:], *python("join()")).status() == 0
