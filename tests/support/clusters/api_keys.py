"""Writes the file of a gateway's API keys."""

import hashlib
from pathlib import Path
from typing import Any

import yaml


def write_keys_file(folder: Path, *entries: dict[str, Any]) -> Path:
    """The keys file: `key` is written as its digest."""
    file = folder / "keys.yaml"
    hashed = [
        {"sha256": hashlib.sha256(entry["key"].encode()).hexdigest(), **{k: v for k, v in entry.items() if k != "key"}}
        for entry in entries
    ]
    new_file = folder / "keys.new"
    new_file.write_text(yaml.safe_dump({"keys": hashed}))
    new_file.rename(file)
    return file
