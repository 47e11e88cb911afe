"""Reads the manual's table of SGLang's routes, request fields and flags that infctl does not serve."""

import re
from fnmatch import fnmatchcase
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/operate/parity.md"


def patterns(kind: str) -> list[str]:
    """Return the names in the rows of `kind`, which is route, field or flag. A name may contain `*`."""
    table = PAGE.read_text().partition("## What is not served")[2]
    rows = re.findall(rf"^\| {kind} \| (.+?) \| .+ \|$", table, re.MULTILINE)
    return [name for row in rows for name in re.findall("`(.+?)`", row)]


def has_reason(kind: str, name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns(kind))
