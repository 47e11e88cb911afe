"""`infctl auth key new`: stdout holds only the key, and a gateway accepts it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from infctl.config.security.api_keys import load_keys
from infctl_daemon.gateway.auth.api_keys import ApiKeyStore
from infctl_daemon.runtime import log


def new(*words: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-m", "infctl.cli.entry", "auth", "key", "new", *words]
    return subprocess.run(argv, capture_output=True, text=True, timeout=30)


def test_a_key_is_printed_alone_and_its_entry_is_in_the_file(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    done = new("amy", "--operator", "--keys-file", str(file))
    assert (done.returncode, done.stderr) == (0, "")
    known = ApiKeyStore(file, log.get("test")).of(done.stdout.strip())
    assert known is not None and (known.name, known.operator) == ("amy", True)

    by_hand = new("bob")
    assert by_hand.returncode == 0 and by_hand.stderr.startswith("- name: bob\n")
    with open(file, "a") as out:
        out.write(by_hand.stderr)
    assert [key.name for key in load_keys(file)] == ["amy", "bob"]


def test_nothing_is_printed_where_the_entry_could_not_be_written(tmp_path: Path) -> None:
    for words in (["Amy"], ["amy", "--expires", "soon"], ["amy", "--keys-file", str(tmp_path)]):
        done = new(*words)
        assert (done.returncode, done.stdout) == (2, "")
