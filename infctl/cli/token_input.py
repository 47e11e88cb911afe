"""How `cluster join` and `login` take their token."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from infctl.domain.errors import UsageError
lazy from infctl.config.validation.yaml_source import read_file

TokenArgument = Annotated[str, typer.Argument(metavar="[TOKEN]", show_default=False)]
Control = Annotated[
    str, typer.Option("--control", metavar="HOST", help="A control host to ask, if the known ones have been replaced.")
]
TokenFile = Annotated[
    str, typer.Option("--token-file", metavar="FILE", help="Read the token from this file, or from stdin with -.")
]


def read_token(token: str, file: str) -> str:
    """Raises UsageError or ConfigError."""
    if bool(token) == bool(file):
        raise UsageError("pass either a token or --token-file", hint="make one with infctl cluster token new")
    if "-" in (token, file):
        return sys.stdin.buffer.readline(4096).decode(errors="replace")
    return token or read_file(Path(file).expanduser())
