"""Turns SGLang's media flags into settings of the gateway, which loads a chat's media. The engine gets them too."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from infctl.config.daemons.gateway import MAX_FETCH_SECONDS, MAX_IMAGE_BYTES, MAX_IMAGE_COUNT, ImagesPart
from infctl.config.host_address import in_url
from infctl.config.host_pattern import PUBLIC_HOSTS, host_pattern
from infctl.domain.engine.flags import spells, value_of, values_of
from infctl.domain.errors import UsageError


def media_sources(arguments: Sequence[str], directory: Path) -> list[str]:
    """Return `mediaUrlHosts`. Relative paths begin at `directory`. Raises UsageError."""
    domains = values_of(arguments, "--allowed-media-domains")
    sources = list(map(_read_domain, domains))
    if not domains:
        sources.append("*" if _read_switch(arguments, "allow-private-media-hosts") else PUBLIC_HOSTS)
    allows_files = _read_switch(arguments, "allow-local-media-files")
    if allows_files is False:
        return sources
    if value_of(arguments, "--allowed-local-media-paths") is not None:
        paths = values_of(arguments, "--allowed-local-media-paths")
        sources += [(directory / Path(path).expanduser()).as_uri() for path in paths]
    elif allows_files and not domains:  # in SGLang too, a list of domains turns other files off
        sources.append("file:///")
    return sources


def media_limits(arguments: Sequence[str]) -> dict[str, Any]:
    """Return the `images` settings that the flags change. Raises UsageError."""
    defaults = ImagesPart()
    limits: dict[str, Any] = {}
    try:
        if seconds := value_of(arguments, flag := "--media-url-timeout"):
            limits["fetchSeconds"] = min(float(seconds), MAX_FETCH_SECONDS)
            ImagesPart.model_validate(limits)
        if megabytes := value_of(arguments, flag := "--media-url-max-file-size-mb"):
            size = min(int(megabytes) << 20, MAX_IMAGE_BYTES) or MAX_IMAGE_BYTES
            limits |= {"maxFileBytes": size, "maxBytes": max(size, defaults.max_bytes)}
            ImagesPart.model_validate(limits)
        if counts := value_of(arguments, flag := "--limit-mm-data-per-request"):  # the engine checks each kind
            total = int(sum(json.loads(counts).values()))
            limits["maxCount"] = min(max(total, defaults.max_count), MAX_IMAGE_COUNT)
    except AttributeError, OverflowError, TypeError, ValueError:
        raise UsageError(f"{flag}: invalid value {value_of(arguments, flag)!r}") from None
    return limits


def _read_domain(domain: str) -> str:
    try:
        return host_pattern(in_url(domain.strip().rstrip(".").strip("[]").encode("idna").decode()))
    except ValueError:
        raise UsageError(f"--allowed-media-domains: expected a host name, not {domain!r}") from None


def _read_switch(arguments: Sequence[str], name: str) -> bool | None:
    """Return whether `--NAME` or `--no-NAME` comes last, or None if neither is given."""
    for argument in reversed(arguments):
        if spells(argument, f"--{name}"):
            return True
        if spells(argument, f"--no-{name}"):
            return False
    return None
