"""`infctl auth key new`: stdout holds only the key, and a gateway accepts it."""

import subprocess
import sys
from pathlib import Path

from infctl.config.security.api_keys import load_keys
from infctl_daemon.gateway.auth.api_keys import ApiKeyStore
from infctl_daemon.runtime import log


def new_key(*words: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-m", "infctl.cli.entry", "auth", "key", "new", *words]
    return subprocess.run(argv, capture_output=True, text=True, timeout=30)


def test_key_new_prints_key_and_saves_entry(tmp_path: Path) -> None:
    file = tmp_path / "keys.yaml"
    process = new_key("amy", "--operator", "--keys-file", str(file))
    assert (process.returncode, process.stderr) == (0, "")
    key = ApiKeyStore(file, log.get("test")).of(process.stdout.strip())
    assert key is not None and (key.name, key.operator) == ("amy", True)

    by_hand = new_key("bob")
    assert by_hand.returncode == 0 and by_hand.stderr.startswith("- name: bob\n")
    assert "No gateway accepts this key yet" in by_hand.stderr and "--in-cluster" in by_hand.stderr
    with open(file, "a") as out:
        out.write(by_hand.stderr)
    assert [key.name for key in load_keys(file).api_keys()] == ["amy", "bob"]


def test_key_new_prints_nothing_on_error(tmp_path: Path) -> None:
    for words in (["Amy"], ["amy", "--expires", "soon"], ["amy", "--keys-file", str(tmp_path)]):
        process = new_key(*words)
        assert (process.returncode, process.stdout) == (2, "")
