"""Opens a document in the user's editor."""

import os
import shlex
import signal
import subprocess
import tempfile
from typing import Any

lazy import yaml

from infctl.domain.errors import InfctlError, UsageError


def edit_document(document: dict[str, Any], prefix: str) -> str:
    """Let the user edit `document` as YAML and return the path of the private temp file. Raises InfctlError."""
    editor_argv = shlex.split(os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi")
    handle, path = tempfile.mkstemp(prefix=prefix, suffix=".yaml")
    with os.fdopen(handle, "w", encoding="utf-8") as file:
        yaml.safe_dump(document, file, sort_keys=False, allow_unicode=True, default_flow_style=False)
    # SIGINT belongs to the editor (C-g in Emacs), but the terminal sends it to the whole process group.
    previous_handler = signal.signal(signal.SIGINT, lambda *_: None)
    try:
        code = subprocess.run([*editor_argv, path], check=False).returncode
    except OSError as error:
        os.unlink(path)
        raise UsageError(f"cannot start editor {editor_argv[0]!r}: {error.strerror}", hint="set EDITOR") from None
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    if code:
        os.unlink(path)
        raise InfctlError(f"{editor_argv[0]} exited with code {code}; nothing was changed", reason="EditorFailed")
    return path
