"""Read files that a process is still writing."""

from pathlib import Path


def whole_lines(path: Path) -> str:
    """All lines that have their end. A file grows page by page, so a reader can see half of a single `write`."""
    data = path.read_bytes()
    return data[: data.rfind(b"\n") + 1].decode()
