"""Find Prometheus and its promtool on PATH or in the cache that `make promtool` fills."""

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.needs import need

_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "infctl" / "promtool" / "usr" / "bin"


def find_program(name: str) -> str:
    """Without it the test is skipped."""
    executable = shutil.which(name) or shutil.which(name, path=str(_CACHE))
    need("" if executable else f"no {name} here: make promtool fetches it")
    return str(executable)


def promtool(*arguments: str | Path, given: str = "") -> tuple[int, str]:
    """Its exit code and all that it says. Without it the test is skipped."""
    done = subprocess.run(
        [find_program("promtool"), *map(str, arguments)], input=given, capture_output=True, text=True, timeout=60
    )
    return done.returncode, done.stdout + done.stderr
