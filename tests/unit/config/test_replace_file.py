"""A file's text is never more public than the file."""

import subprocess
import sys

from infctl.config.replace_file import replace_file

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
