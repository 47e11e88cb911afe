"""Validates `mediaUrlHosts` entries, without pydantic, which a gateway started from flags never loads."""

import re

PUBLIC_HOSTS = "@public"  # every host, at a public address
FILES = "file:///"  # begins the URL of a folder or a file that may be read
_PATTERN = re.compile(r"\*|((\*\.)?[\w-]+(\.[\w-]+)*|\[[0-9a-f:.]+\])(:\d{1,5})?", re.ASCII)


def host_pattern(text: str) -> str:
    """Return the entry, a host in lower case. Raises ValueError."""
    if text == PUBLIC_HOSTS or text.startswith(FILES):
        return text
    if not _PATTERN.fullmatch(text.lower()):
        raise ValueError(f"expected host, host:port, *.domain, *, @public or file:///folder, not {text!r}")
    return text.lower()
