"""The dashboard in tmux: rendering, keys, and restoring the terminal on exit."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from infctl.client.state.recording import Recorder
from infctl.store.codec import encode
from infctl.view.state.reducer import FIELDS
from tests.tui.fake_cluster import NOW, K, records


class Tmux:
    """One terminal of 100 by 30 with a shell, on a server of its own."""

    def __init__(self, folder: Path) -> None:
        program = shutil.which("tmux") or pytest.skip("tmux is not installed (make shells)")
        self._base = [program, "-S", str(folder / "tmux"), "-f", "/dev/null"]
        self("new-session", "-d", "-x", "100", "-y", "30", "env PS1='ready> ' bash --norc --noprofile")

    def __call__(self, *arguments: str) -> str:
        process = subprocess.run([*self._base, *arguments], capture_output=True, text=True, timeout=30, check=True)
        return process.stdout

    def until(self, text: str, seconds: float = 90.0) -> str:
        """Wait until it is there; returns the screen."""
        end = time.monotonic() + seconds
        while text not in (screen := self("capture-pane", "-p")):
            assert time.monotonic() < end, f"{text!r} did not come:\n{screen}"
            time.sleep(0.05)
        return screen

    def is_clean(self) -> bool:
        """A shell's own screen, with a cursor, and without reports of the mouse."""
        state = self("display-message", "-p", "#{alternate_on} #{cursor_flag} #{mouse_any_flag}").split()
        return state == ["0", "1", "0"] and "Overview" not in self("capture-pane", "-p")


@pytest.fixture
def tmux(tmp_path: Path) -> Iterator[Tmux]:
    terminal = Tmux(tmp_path)
    yield terminal
    terminal("kill-server")


def test_keys_work_and_the_terminal_is_restored(tmux: Tmux, tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "tape.jsonl", "prod", "context prod")
    for name in FIELDS:
        recorder.tap((name,), None)
    for key, record in records().items():
        recorder.tap(K.parts(key), encode(record))
    recorder.mark(NOW, 1, "", ())
    recorder.close()

    command = f"{sys.executable} -m infctl.cli.entry dashboard --replay {tmp_path / 'tape.jsonl'}"
    tmux("send-keys", f"clear; {command}; echo left with $?", "Enter")
    assert "gpu/gpu-03/2" in tmux.until("qwen-b")
    colours = re.findall(r"\x1b\[([\d;]+)m", tmux("capture-pane", "-p", "-e"))
    # the terminal's own sixteen
    assert colours and not [colour for colour in colours if re.search(r"[34]8;[25]", colour)]
    tmux("send-keys", "5")
    tmux.until("[5 Streams]")
    tmux("send-keys", "3")
    tmux.until("[3 Groups]")
    tmux("send-keys", "/qwen", "Enter")
    assert "llama-a" not in tmux.until("filter: qwen")
    tmux("send-keys", "q")
    tmux.until("left with 0")
    assert tmux.is_clean()

    tmux("send-keys", f"clear; {command}; echo left with $?", "Enter")
    tmux.until("qwen-b")
    shell = tmux("display-message", "-p", "#{pane_pid}").strip()
    children = Path(f"/proc/{shell}/task/{shell}/children").read_text().split()
    os.kill(int(children[0]), signal.SIGTERM)
    tmux.until("left with 143")
    assert tmux.is_clean()
