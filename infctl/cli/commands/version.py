"""`infctl version`. `cli.entry` answers the plain forms itself, before this module is imported."""

from typing import Annotated, Any
lazy import platform

import typer

from infctl import __version__
from infctl.cli import io
from infctl.cli.options import TextFormat
from infctl.cli.tree import leaf
from infctl.domain.errors import UsageError
lazy from infctl.cli.output.data import print_json, print_yaml

HELP = """Print the infctl version.

\b
Examples:
  infctl version
  infctl version --short
  infctl version -o json
"""


def command() -> Any:
    return leaf("version", version, HELP)


def version(
    output: TextFormat = "text",
    short: Annotated[bool, typer.Option("--short", help="Print only the version number.")] = False,
) -> None:
    if output in ("json", "yaml"):
        (print_json if output == "json" else print_yaml)(document())
    elif output in ("text", "table"):
        io.out(__version__ if short else f"infctl {__version__}")
    else:
        raise UsageError(f"unknown output format {output!r}", hint="one of: text, json, yaml")


def document() -> dict[str, Any]:
    return {
        "apiVersion": "infctl/v1",
        "kind": "Version",
        "version": __version__,
        "python": platform.python_version(),
        "platform": f"{platform.system().lower()}/{platform.machine()}",
    }
