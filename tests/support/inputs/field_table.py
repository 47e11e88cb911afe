"""Reads the table of request fields in docs/clients/api.md."""

import re
from pathlib import Path


def documented_fields():
    """Return the names in the table by their handling: Served, Forwarded, Refused or Ignored."""
    text = (Path(__file__).parents[3] / "docs" / "clients" / "api.md").read_text()
    fields = {}
    for handling, names in re.findall(r"^\| (Served|Forwarded|Refused|Ignored) \|(.*?)\|", text, re.MULTILINE):
        fields.setdefault(handling, set()).update(re.findall(r"`(\w+)`", names))
    return fields
