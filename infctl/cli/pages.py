"""Pre-rendered help pages, so that `--help` reads one file instead of importing the command tree.

`make completions` renders the files in `help/` at 80 columns; tests/cli/test_help.py checks that they are current.
"""

import os

from infctl.cli import io

WIDTH = 80
# Commands that only have subcommands. They print their help when run without one.
GROUPS = (
    *("", "debug", "streams", "gpu", "incident", "kv", "models", "xid", "node", "dev", "drill"),
    *("auth", "auth key", "cluster", "cluster token", "cluster config"),
    *("config", "policy", "tools", "rollout", "controller"),
)
_FOLDER = os.path.join(os.path.dirname(__file__), "help")
_LETTERS = frozenset("abcdefghijklmnopqrstuvwxyz-")


def file_of(words: list[str]) -> str:
    """Return the path of a command's help page, whether or not it exists."""
    return os.path.join(_FOLDER, ".".join(["infctl", *words]) + ".txt")


def page(argv: list[str]) -> str | None:
    """Return the requested help page, or None if the command tree must answer (no help asked, narrow terminal)."""
    if argv and argv[-1] in ("-h", "--help"):
        words = argv[:-1]
    elif " ".join(argv) in GROUPS:
        words = argv
    else:
        return None
    if io.width(WIDTH) < WIDTH or not all(word and _LETTERS.issuperset(word) for word in words):
        return None
    try:
        with open(file_of(words), encoding="utf-8") as file:
            return file.read()
    except OSError:
        return None
