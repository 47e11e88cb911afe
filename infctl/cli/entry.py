"""The `infctl` entry point. Every exit has a documented code, and all errors share one format on stderr.

Help and `infctl version` are answered before the command tree or any slow module is imported.
"""

import sys

TYPE_CHECKING = False  # importing typing is slow
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import NoReturn

_JSON_WORDS = frozenset({"-ojson", "-o=json", "--output=json", "--json", "-ojsonl", "-o=jsonl", "--output=jsonl"})


def main(argv: Sequence[str] | None = None) -> None:
    _exit_now(run(list(sys.argv[1:] if argv is None else argv)))


def _exit_now(code: int) -> NoReturn:
    """Exit without interpreter teardown, which is slow and waits for threads. `atexit` handlers do not run."""
    import os

    from infctl.cli import io

    io.close_quietly()
    os._exit(code)


def run(argv: list[str]) -> int:
    """Run one command line and return its exit code. Never raises."""
    from infctl.cli import io

    stdout = sys.stdout
    try:
        code = _dispatch(argv)
        io.flush()
        return code
    except io.StdoutClosed:
        io.close_quietly()
        return 141
    except io.StdoutWriteError as error:
        from infctl.cli.errors import show_error
        from infctl.domain.errors import InfctlError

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
        from infctl.cli import io

        io.out(text, end="")
        return 0
    import gc

    gc.set_threshold(50_000, 20, 100)  # imports create no garbage, so collecting during them only wastes time
    from typer import Abort, Exit, TyperException

    from infctl.cli import io
    from infctl.cli.app import build
    from infctl.cli.errors import show, show_bug, show_error
    from infctl.domain.errors import InfctlError

    as_json = wants_json(argv)
    try:
        result = build().main(args=argv, prog_name="infctl", standalone_mode=False)
        return result if isinstance(result, int) else 0
    except Exit as error:
        return error.exit_code
    except Abort:
        io.err("aborted")
        return 1
    except TyperException as error:
        context = getattr(error, "ctx", None)  # only usage errors have one, and their class is private
        command_path = context.command_path if context is not None else "infctl"
        message = error.format_message().replace(": Value error, ", ": ", 1)  # pydantic's label says nothing
        show(message, "Usage", f"{command_path} --help", 2, as_json=as_json)
        return 2
    except InfctlError as error:
        show_error(error, as_json=as_json)
        return error.exit_code
    except Exception as error:
        show_bug(error, as_json=as_json)
        return 70


def _answer_without_tree(argv: list[str]) -> str | None:
    """Return the output of a command that needs no command tree, else None."""
    if argv in (["version"], ["--version"], ["-V"], ["version", "--short"]):
        from infctl import __version__

        return f"{__version__}\n" if "--short" in argv else f"infctl {__version__}\n"
    if argv[:1] == ["__complete"]:
        from infctl.cli.complete import answer

        return answer(argv[1:])
    from infctl.cli.pages import page

    return page(argv)


if __name__ == "__main__":
    main()
