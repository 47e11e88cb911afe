"""Prints flat records as a table, JSON or YAML."""

import re
from collections.abc import Sequence
from typing import Any

from infctl.cli import io
from infctl.cli.output.data import print_json, print_yaml
from infctl.cli.output.table import print_cells


def print_records(records: Sequence[dict[str, Any]]) -> None:
    fields = list(dict.fromkeys(field for record in records for field in record))
    titles = [re.sub("([A-Z])", r" \1", field).upper() for field in fields]
    rows = [[io.printable(str(record.get(field) or "-")) for field in fields] for record in records]
    if rows:
        print_cells(titles, rows, headers=True)


def print_document(document: dict[str, Any], output: str) -> None:
    """As a table, it prints each list in the document."""
    if output == "json":
        return print_json(document)
    if output == "yaml":
        return print_yaml(document)
    for number, records in enumerate(value for value in document.values() if isinstance(value, list) and value):
        if number:
            io.out()
        print_records(records)
