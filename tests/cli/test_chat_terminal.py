"""``dopt chat`` in a terminal."""

import os

import pytest

from lightning_dopt.cli import main, responders
from tests.support.tiny_lm import save_model


@pytest.mark.slow
def test_a_pasted_text_is_one_message_and_commands_are_none(tmp_path, monkeypatch, capsys):
    keyboard, terminal = os.openpty()
    typed = iter([b"first line\n\nthird line\n", b"/help\n", b"again\n", b"exit\n"])
    received = []
    read = input

    def type_at_prompt(prompt=""):
        if prompt:
            os.write(keyboard, next(typed))
        return read()

    monkeypatch.setattr("builtins.input", type_at_prompt)
    monkeypatch.setattr(responders.Conversation, "__call__", lambda _, message: received.append(message))
    with open(keyboard), open(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        main(["chat", save_model(tmp_path)])
    assert received == ["first line\n\nthird line", "again"]
    assert capsys.readouterr().out.count("/new starts a new conversation") == 2
