"""A file's text is never more public than the file, and an export replaces only a regular file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from infctl.config.replace_file import open_export, replace_file
from infctl.domain.errors import InfctlError

DIES_WHILE_WRITING = """
import os, pathlib, sys
from infctl.config.replace_file import replace_file
os.fsync = lambda _: os._exit(0)
replace_file(pathlib.Path(sys.argv[1]), "new")
"""


def test_a_killed_write_leaves_no_readable_copy(tmp_path):
    path = tmp_path / "etc/gateway.yaml"
    replace_file(path, "old", mode=0o600)
    subprocess.run([sys.executable, "-c", DIES_WHILE_WRITING, path], umask=0o022, timeout=60, check=True)
    assert path.read_text() == "old"
    assert {file.stat().st_mode & 0o777 for file in path.parent.iterdir()} == {0o600}


def test_a_public_file_stays_public(tmp_path):
    path = tmp_path / "ca.pem"
    path.touch()
    path.chmod(0o644)
    replace_file(path, "new")
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o644)


@pytest.mark.parametrize("name", ["x" * 255, "模" * 85], ids=["ascii", "chinese"])
def test_the_longest_name_can_be_written(tmp_path, name):
    with open_export(tmp_path / name) as file:
        file.write(b"new")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: "new"}


@pytest.mark.parametrize("name", ["link", "pipe", "."])
def test_an_export_leaves_a_special_file_alone(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    Path("redirected").touch()
    Path("link").symlink_to("redirected")  # like /dev/stdout
    os.mkfifo("pipe")
    with pytest.raises(InfctlError, match="not a regular file"), open_export(Path(name)):
        pass
    assert Path("link").is_symlink() and Path("pipe").is_fifo()
