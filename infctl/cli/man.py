"""Builds the man page from the pre-rendered help pages: `infctl help man | man -l -`."""

import os
from collections.abc import Iterable, Mapping

from infctl.cli.pages import file_of


def man_page(topics: Mapping[str, str]) -> str:
    """Return the man page as roff. `topics` maps the titles of extra sections to their text."""
    folder = os.path.dirname(file_of([]))
    names = sorted(name.removesuffix(".txt") for name in os.listdir(folder) if name.endswith(".txt"))
    pages = {name.replace(".", " "): _read(os.path.join(folder, f"{name}.txt")) for name in names}
    lines = [
        '.TH INFCTL 1 "" "infctl" "User Commands"',
        ".SH NAME",
        r"infctl \- cluster manager for fleets of SGLang inference workers",
        ".SH SYNOPSIS",
        r"infctl COMMAND [OPTIONS] [ARGUMENTS]",
        ".SH DESCRIPTION",
        *_verbatim(pages.pop("infctl")),
        ".SH COMMANDS",
    ]
    for command, text in pages.items():
        lines += [f".SS {_escape(command)}", *_verbatim(text)]
    for title, text in topics.items():
        lines += [f".SH {title}", *_verbatim(text)]
    return "\n".join(lines) + "\n"


def _read(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        return file.read()


def _verbatim(text: str) -> Iterable[str]:
    return [".nf", *(_escape(line) for line in text.strip("\n").splitlines()), ".fi"]


def _escape(line: str) -> str:
    """Escape a line for roff, which treats a leading dot or quote as a request."""
    line = line.replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{line}" if line.startswith((".", "'")) else line
