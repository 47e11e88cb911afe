"""Terminal output of the daemons' commands: results on stdout, errors with reason and hint on stderr."""

import sys
from collections.abc import Iterable, Sequence

from infctl.domain.errors import InfctlError


def print_out(text: str) -> None:
    sys.stdout.write(text if text.endswith("\n") else text + "\n")


def print_err(text: str) -> None:
    sys.stderr.write(text + "\n")


def print_error(error: InfctlError) -> int:
    """Write the error and return its exit code."""
    print_err(f"error: {error.message}\n  reason: {error.reason}" + (f"\n  hint: {error.hint}" if error.hint else ""))
    return error.exit_code


def columns(rows: Iterable[Sequence[str]]) -> str:
    """Format rows as left-aligned columns, two spaces apart."""
    table = [list(row) for row in rows]
    widths = [max(len(row[column]) for row in table) for column in range(len(table[0]))] if table else []
    lines = ("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in table)
    return "\n".join(line.rstrip() for line in lines)
