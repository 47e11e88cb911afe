"""Exit codes and error formatting. The codes are a stable interface, listed in docs/reference/exit-codes.md."""

import json
import os
import traceback
from typing import Final

from infctl.cli import io
from infctl.domain.errors import InfctlError

EXIT_CODES: Final = (
    (0, "success"),
    (1, "the operation failed, or the awaited condition can no longer be met"),
    (2, "invalid command line or configuration; nothing was done"),
    (3, "etcd is unreachable or gave no definite response"),
    (4, "timed out; the operation continues"),
    (5, "not found"),
    (6, "refused by a safety check or a concurrent change; safe to retry"),
    (7, "partial success"),
    (70, "internal error (a bug in infctl)"),
    (77, "permission denied"),
    (130, "interrupted (Ctrl-C)"),
    (141, "stdout was closed (broken pipe)"),
    (143, "terminated (SIGTERM)"),
)


def exit_code_table() -> str:
    return "\n".join(f"{code:>4}  {text}" for code, text in EXIT_CODES)


def show_error(error: InfctlError, *, as_json: bool) -> None:
    """Print an error to stderr, as a text block or as one line of JSON."""
    show(error.message, error.reason, error.hint, error.exit_code, as_json=as_json)


def show(message: str, reason: str, hint: str, exit_code: int, *, as_json: bool) -> None:
    if as_json:
        body = {"reason": reason, "message": message, "hint": hint or None, "exitCode": exit_code}
        io.err(json.dumps({"error": body}))
        return
    io.err(f"error: {io.printable(message)}")
    if reason:
        io.err(f"  reason: {reason}")
    if hint:
        io.err(f"  hint: {io.printable(hint)}")


def show_bug(error: BaseException, *, as_json: bool) -> None:
    """Report an unexpected exception with its last frame; with INFCTL_TRACEBACK, also the full traceback."""
    if os.environ.get("INFCTL_TRACEBACK"):
        io.err("".join(traceback.format_exception(error)).rstrip())
    frames = traceback.extract_tb(error.__traceback__)
    location = f" at {frames[-1].filename.rsplit('/', 1)[-1]}:{frames[-1].lineno}" if frames else ""
    show(
        f"{type(error).__name__}: {error}",
        f"Bug{location}",
        "rerun with INFCTL_TRACEBACK=1 and report the traceback",
        70,
        as_json=as_json,
    )
