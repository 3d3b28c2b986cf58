"""`chat` in a real pseudo-terminal. What it leaves unread there is what the shell would run."""

import json
import os
import select
import signal
import subprocess
from contextlib import contextmanager

import pytest

from tests.support.chats import published_template, save_chat_model
from tests.support.forks import PYTHON
from tests.support.waiting import LIMIT_S

termios = pytest.importorskip("termios")
tty = pytest.importorskip("tty")
pytestmark = pytest.mark.integration

PROGRAM = """
import json, select, sys, time
from geo_diloco.__main__ import main
from geo_diloco.tools.answers.models import ChatOpener
from geo_diloco.models.conversation import ChatModel

def find_after_typing(*arguments, find=ChatOpener.find, **options):
    print("<loading>", flush=True)
    select.select([sys.stdin], [], [])
    return find(*arguments, **options)

def answer_aloud(self, messages, *rest, answer=ChatModel.answer):
    question = messages[-1]["content"]
    print(f"<asked>{json.dumps(question)}</asked>", flush=True)
    if question == "slowly":
        select.select([sys.stdin], [], [])
    while question == "forever":
        time.sleep(0.05)
    return answer(self, messages, *rest)

ChatOpener.find = find_after_typing
ChatModel.answer = answer_aloud
main()
"""
PASTE = "The fan is in Tromsø.\n\n\tWhere is it?"
KEYS = PASTE.replace("\n", "\r")


class Terminal:
    def __init__(self, keyboard, process):
        self.keyboard = keyboard
        self.process = process
        self.unseen = b""

    def type(self, text):
        assert os.write(self.keyboard, text.encode()) == len(text.encode())

    def read_until(self, mark):
        while mark not in self.unseen:
            assert select.select([self.keyboard], [], [], LIMIT_S)[0], self.unseen
            self.unseen += os.read(self.keyboard, 1 << 16)
        before, _, self.unseen = self.unseen.partition(mark)
        return before

    def ask(self, keys, *, waits=True):
        """Type, and return the next message that the model gets."""
        if waits:
            self.read_until(b"you:")
        self.type(keys)
        return json.loads(self.read_until(b"</asked>").partition(b"<asked>")[2])


@contextmanager
def chatting(model, *, status, kind="xterm"):
    keyboard, device = os.openpty()
    modes = termios.tcgetattr(device)
    words = [PYTHON, "-c", PROGRAM, "chat", model, "--max-tokens", "2"]
    environment = os.environ | {"TERM": kind, "PROMPT_TOOLKIT_NO_CPR": "1"}
    process = subprocess.Popen(words, stdin=device, stdout=device, stderr=device, env=environment)
    try:
        terminal = Terminal(keyboard, process)
        terminal.read_until(b"<loading>")
        yield terminal
        assert process.wait(LIMIT_S) == status
        assert termios.tcgetattr(device) == modes
        tty.setraw(device, termios.TCSANOW)
        assert not select.select([device], [], [], 0)[0], os.read(device, 100)
    finally:
        process.kill()
        process.wait()
        os.close(keyboard)
        os.close(device)


@pytest.fixture
def model(tmp_path):
    return save_chat_model(tmp_path / "model", published_template("smollm2"))


def test_a_paste_with_an_empty_line_is_one_message(model):
    with chatting(model, status=0) as terminal:
        assert terminal.ask(f"{KEYS}\r".replace("\r", "\r\n"), waits=False) == PASTE
        assert terminal.ask(f"\x1b[200~{KEYS}\x1b[201~\r") == PASTE
        assert terminal.ask(f"{KEYS}\r") == PASTE
        terminal.read_until(b"you:")
        terminal.type("\r")
        terminal.read_until(b"Ctrl-D")
        assert terminal.ask("\x1b[A\x7f\x1b\rNow\r") == PASTE[:-1] + "\nNow"  # Up, Backspace and Alt-Enter
        terminal.read_until(b"you:")
        terminal.type("\x12Now\r")  # Enter takes what Ctrl-R has found, for editing
        assert terminal.ask("Just \r", waits=False) == PASTE[:-1] + "\nJust Now"
        assert terminal.ask("z" * 600 + "\r") == "z" * 600
        terminal.read_until(b"begins a new conversation")
        assert terminal.ask("slowly\r") == "slowly"
        assert terminal.ask(f"{KEYS}\r", waits=False) == PASTE
        terminal.type("\x04" + "left over\r" * 300)


def test_text_that_is_typed_during_an_interrupted_answer_is_discarded(model):
    with chatting(model, status=130, kind="dumb") as terminal:
        assert terminal.ask(f"{PASTE}\n", waits=False) == PASTE
        assert terminal.ask("forever\r") == "forever"
        terminal.type(f"{KEYS}\r")
        terminal.process.send_signal(signal.SIGINT)


def test_a_long_paste_before_an_error_is_discarded(tmp_path):
    with chatting(tmp_path, status=2) as terminal:
        terminal.type(f"{KEYS}\r" * 200)
        terminal.read_until(b"is no model, adapter or run")
