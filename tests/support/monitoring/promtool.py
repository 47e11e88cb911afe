"""Find Prometheus's promtool on PATH or in the cache that `make promtool` fills."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.needs import need

_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "infctl" / "promtool" / "usr" / "bin"


def promtool(*arguments: str | Path, given: str = "") -> tuple[int, str]:
    """Its exit code and all that it says. Without it the test is skipped."""
    executable = shutil.which("promtool") or shutil.which("promtool", path=str(_CACHE))
    need("" if executable else "no promtool here: make promtool fetches it")
    done = subprocess.run(
        [str(executable), *map(str, arguments)], input=given, capture_output=True, text=True, timeout=60
    )
    return done.returncode, done.stdout + done.stderr
