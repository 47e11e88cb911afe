"""The `infctl` entry point. Every exit has a documented code, and all errors share one format on stderr.

Help and `infctl version` are answered before the command tree or any slow module is imported.
"""

import os
import sys
from io import TextIOWrapper
lazy import gc
lazy from collections.abc import Sequence
lazy from typing import NoReturn

from infctl.cli import io
lazy from infctl import __version__
lazy from infctl.cli.app import run_command
lazy from infctl.cli.complete import answer
lazy from infctl.cli.errors import show_error
lazy from infctl.cli.pages import page
lazy from infctl.domain.errors import InfctlError

_JSON_WORDS = frozenset({"-ojson", "-o=json", "--output=json", "--json", "-ojsonl", "-o=jsonl", "--output=jsonl"})


def main(argv: Sequence[str] | None = None) -> None:
    if isinstance(sys.stdout, TextIOWrapper):  # JSON must be UTF-8, whatever the locale
        sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)
    sys.modules["httpx._main"] = None  # type: ignore[assignment]  # its own command line takes 70 ms to import
    _exit_now(run(list(sys.argv[1:] if argv is None else argv)))


def _exit_now(code: int) -> NoReturn:
    """Exit without interpreter teardown, which is slow and waits for threads. `atexit` handlers do not run."""
    io.close_quietly()
    os._exit(code)


def run(argv: list[str]) -> int:
    """Run one command line and return its exit code. Never raises."""
    stdout = sys.stdout
    try:
        code = _dispatch(argv)
        io.flush()
        return code
    except io.StdoutClosed:
        io.close_quietly()
        return 141
    except io.StdoutWriteError as error:
        io.close_quietly()
        write_error = InfctlError(f"cannot write output: {error}", reason="NotWritten")
        show_error(write_error, as_json=wants_json(argv))
        return write_error.exit_code
    except SystemExit as error:
        # typer exits this way, after wrapping stdout, when its help output hits a closed pipe
        if sys.stdout is not stdout:
            sys.stdout = stdout
            io.close_quietly()
            return 141
        return error.code if isinstance(error.code, int) else 1
    except KeyboardInterrupt:
        io.err("interrupted")
        return 130


def wants_json(argv: Sequence[str]) -> bool:
    """Return whether errors should be JSON. Scans the raw arguments, because they may not parse."""
    for i, word in enumerate(argv):
        if word == "--":
            return False
        next_word = argv[i + 1] if i + 1 < len(argv) else ""
        if word in _JSON_WORDS or (word in ("-o", "--output") and next_word in ("json", "jsonl")):
            return True
    return False


def _dispatch(argv: list[str]) -> int:
    if (text := _answer_without_tree(argv)) is not None:
        io.out(text, end="")
        return 0
    gc.set_threshold(50_000, 20, 100)  # imports create no garbage, so collecting during them only wastes time
    return run_command(argv, as_json=wants_json(argv))


def _answer_without_tree(argv: list[str]) -> str | None:
    """Return the output of a command that needs no command tree, else None."""
    if argv in (["version"], ["--version"], ["-V"], ["version", "--short"]):
        return f"{__version__}\n" if "--short" in argv else f"infctl {__version__}\n"
    if argv[:1] == ["__complete"]:
        return answer(argv[1:])
    return page(argv)


if __name__ == "__main__":
    main()
