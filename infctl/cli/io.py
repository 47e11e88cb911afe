"""The only CLI module that writes to stdout and stderr.

Data goes to stdout, messages to stderr. Colour follows the terminal, NO_COLOR, FORCE_COLOR and TERM=dumb, and never
carries information by itself.
"""

import os
import sys
lazy from typing import TextIO

from infctl.view.printable import printable as printable

NO_INPUT = "INFCTL_NO_INPUT"
_CODES = {"bold": "1", "dim": "2", "red": "31", "green": "32", "yellow": "33", "cyan": "36"}


class StdoutClosed(BaseException):
    """The reader closed stdout. A BaseException, so that ordinary error handlers do not catch it."""


class StdoutWriteError(BaseException):
    """Writing to stdout failed, for example on a full disk. A BaseException for the same reason."""


def out(text: str = "", *, end: str = "\n") -> None:
    try:
        sys.stdout.write(text + end)
    except OSError as error:
        raise _translate_write_error(error) from None


def flush() -> None:
    try:
        sys.stdout.flush()
    except OSError as error:
        raise _translate_write_error(error) from None


def _translate_write_error(error: OSError) -> BaseException:
    return StdoutClosed() if isinstance(error, BrokenPipeError) else StdoutWriteError(error.strerror)


def err(text: str = "", *, end: str = "\n") -> None:
    """Write a message to stderr, ignoring a closed terminal."""
    try:
        sys.stderr.write(text + end)
        sys.stderr.flush()
    except OSError, ValueError:
        return


def is_tty(stream: TextIO) -> bool:
    try:
        return stream.isatty()
    except ValueError:
        return False


def can_prompt() -> bool:
    """Return whether prompting is possible: there is a terminal and `--no-input` is not set."""
    return is_tty(sys.stdin) and is_tty(sys.stderr) and not os.environ.get(NO_INPUT)


def wants_colour(stream: TextIO) -> bool:
    if os.environ.get("NO_COLOR"):
        return False
    if os.environ.get("FORCE_COLOR"):
        return True
    return is_tty(stream) and os.environ.get("TERM", "") not in ("", "dumb")


def paint(text: str, style: str, stream: TextIO | None = None) -> str:
    """Return `text` in `style` if the stream uses colour, else unchanged."""
    stream = stream or sys.stdout
    return f"\x1b[{_CODES[style]}m{text}\x1b[0m" if wants_colour(stream) else text


def width(default: int = 0) -> int:
    """Return the terminal width, or `default` without a terminal. 0 means unlimited."""
    if not is_tty(sys.stdout):
        return default
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns
    except OSError, ValueError:
        return default


def close_quietly() -> None:
    """Redirect broken streams to /dev/null, so that the interpreter's final flush prints no warning."""
    null = os.open(os.devnull, os.O_WRONLY)
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            os.dup2(null, stream.fileno())


def stderr() -> TextIO:
    """Return stderr, for terminal and colour checks."""
    return sys.stderr
