"""A fake engine interpreter that returns scripted results for GPU checks and runs everything else as Python."""

import json
import sys
from pathlib import Path

_SCRIPT = """#!/bin/sh
case "$1" in
  *gemm.py|*allreduce.py)
    echo "$(basename "$1") $CUDA_VISIBLE_DEVICES" >> {folder}/calls
    if [ -f {folder}/needs ] && ! env | grep -qxf {folder}/needs; then
      echo '{{"phase": "context"}}'; cat {folder}/without; exit 1
    fi
    while [ -e {folder}/wait ]; do sleep 0.05; done
    echo '{{"phase": "torch"}}'
    if [ -f "{folder}/all" ]; then cat "{folder}/all"; exit 1; fi
    echo '{{"phase": "context"}}'
    if [ -f "{folder}/$CUDA_VISIBLE_DEVICES" ]; then cat "{folder}/$CUDA_VISIBLE_DEVICES"; exit 1; fi
    echo '{{"ok": true, "why": "", "devices": ["a GPU"]}}' ;;
  *) exec {python} "$@" ;;
esac
"""


def uuid(index: int) -> str:
    """Of a GPU of the stand-in."""
    return f"GPU-00000000-0000-0000-0000-{index:012d}"


class Checker:
    """`path` is the interpreter."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder
        self.path = folder / "python"
        self.path.write_text(_SCRIPT.format(folder=folder, python=sys.executable))
        self.path.chmod(0o755)

    def bad(self, *indexes: int, why: str = "1 of 4 elements are wrong") -> None:
        """A check of these GPUs together comes out wrong."""
        name = ",".join(uuid(index) for index in indexes)
        (self._folder / name).write_text(json.dumps({"ok": False, "why": why}) + "\n")

    def good(self) -> None:
        for file in self._folder.glob("GPU-*"):
            file.unlink()

    def no_torch(self) -> None:
        (self._folder / "all").write_text(json.dumps({"ok": None, "why": "torch cannot be imported"}) + "\n")

    def needs(self, variable: str, why: str) -> None:
        """Checks raise an exception unless their environment has this `NAME=VALUE`."""
        (self._folder / "without").write_text(json.dumps({"ok": None, "why": why}) + "\n")
        (self._folder / "needs").write_text(variable + "\n")

    def crash(self, *indexes: int) -> None:
        """A check of these GPUs together exits without a verdict."""
        (self._folder / ",".join(uuid(index) for index in indexes)).touch()

    def hold(self) -> None:
        """Checks take until `go`."""
        (self._folder / "wait").touch()

    def go(self) -> None:
        (self._folder / "wait").unlink()

    @property
    def calls(self) -> list[str]:
        """The checks, and on which GPUs."""
        file = self._folder / "calls"
        return file.read_text().splitlines() if file.exists() else []
