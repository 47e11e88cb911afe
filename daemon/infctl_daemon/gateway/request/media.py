"""Media in forwarded bodies: only inline data and allowed sources reach a worker.

SGLang opens any string but data and URLs as a local file: by `file://`, by an absolute or a relative path, and
under several keys of an object (`url`, `image`, `video`, `video_path`). So every string in a media field is checked.
"""

import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from infctl.config.host_pattern import FILES, PUBLIC_HOSTS
from infctl_daemon.gateway.errors import invalid
from infctl_engine.public_hosts import is_public

# The engine detects the format from the bytes; the type only has to name the right kind of media.
MEDIA_FIELDS = {"image_data": "image/jpeg", "video_data": "video/mp4", "audio_data": "audio/wav"}
NOT_IN_IDS = (*MEDIA_FIELDS, "input_embeds")  # with these, equal ids do not mean equal KV
MAX_URL = 8192  # common web servers take no longer one

AllowedHosts = Sequence[str]  # the entries of `mediaUrlHosts`

_MEDIA_KEY = re.compile(r"(?:input_)?(image|video|audio)(?:s|_data|_url|_path)?")
# The client chooses the keys inside these, so `image` may be the name of a tool's parameter.
_FREE_FORM = frozenset({"tools", "tool_calls", "functions", "response_format", "format", "metadata", "custom_labels"})
_OPTIONS = frozenset({"detail", "content_hash", "format", "modality"})  # keys whose strings name no source
_DATA = re.compile(r"data:(?:[\w.+-]+/[\w.+-]+)?(?:;[\w.+=-]+)*,", re.ASCII)
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")
# No user info, backslash or escape before the path: URL parsers disagree about the host of such a URL.
_URL = re.compile(r"(https?)://([\w.-]+|\[[0-9a-fA-F:.]+\])(?::(\d{1,5}))?(?:[/?#]|\Z)", re.ASCII)


def check_body_media(body: Any, hosts: AllowedHosts) -> None:
    """Apply `checked_media` in place to the media at any depth of a decoded body. Raises ClientError."""
    if isinstance(body, list):
        for item in body:
            if type(item) in (list, dict):
                check_body_media(item, hosts)
    elif isinstance(body, dict):
        for key, value in body.items():
            if key == "input_audio" and isinstance(value, dict) and value.keys() <= {"data", "format"}:
                continue  # the engine itself makes a data URL of it
            if match := _MEDIA_KEY.fullmatch(key):
                body[key] = checked_media(f"{match[1]}_data", value, hosts)
            elif key not in _FREE_FORM:
                check_body_media(value, hosts)


def checked_media(field: str, value: Any, hosts: AllowedHosts) -> Any:
    """Return the value of a media field in a form that can name only an allowed file. Raises ClientError."""
    if isinstance(value, list):
        return [checked_media(field, item, hosts) if type(item) in (str, list, dict) else item for item in value]
    if isinstance(value, dict):
        return {
            key: item if key in _OPTIONS and isinstance(item, str) else checked_media(field, item, hosts)
            for key, item in value.items()
        }
    return _check_source(field, value, hosts) if isinstance(value, str) and value else value


def _check_source(field: str, source: str, hosts: AllowedHosts) -> str:
    if source.startswith(("http://", "https://")):
        if len(source) > MAX_URL:
            raise invalid(f"a URL in {field} has more than {MAX_URL} characters", field, code="field_too_large")
        if not host_allowed(source, hosts) and (PUBLIC_HOSTS not in hosts or _names_private_address(source)):
            message = f"the host of a URL in {field} is not in this gateway's mediaUrlHosts; send a data: URL instead"
            raise invalid(message, field, code="media_not_allowed")
        return source
    if (head := _DATA.match(source)) and _BASE64.fullmatch(source, head.end()):
        return source
    if path := find_allowed_file(source, hosts):
        return path.as_uri()
    # Bare base64 can also be a path (a JPEG begins with `/9j/`), which the engine would try first.
    is_absolute_path = source.startswith("/") and not source.startswith("/9j/")
    if _BASE64.fullmatch(source) and len(source) % 4 == 0 and not is_absolute_path:
        return f"data:{MEDIA_FIELDS[field]};base64,{source}"
    message = f"{field} must be base64, a base64 data: URL or an http(s) URL; local files are not allowed"
    raise invalid(message, field, code="media_not_allowed")


def _names_private_address(url: str) -> bool:
    """Judge an address that the URL spells out. Names and redirects are left to the worker, which connects."""
    if (match := _URL.match(url)) is None:
        return False
    host = match[2].strip("[]").lower().removesuffix(".")
    try:
        return not is_public(host if ":" in host else socket.inet_ntoa(socket.inet_aton(host)))  # also reads 127.1
    except OSError, ValueError:
        return host.rpartition(".")[2] == "localhost"


def find_allowed_file(source: str, hosts: Sequence[str]) -> Path | None:
    """Return the real path for an absolute path or a `file:` URL, if it is within one of the `file:` entries."""
    folders = [entry for entry in hosts if entry.startswith(FILES)]
    if not folders or len(source) > MAX_URL or not source.startswith(("/", FILES)) or source.startswith("/9j/"):
        return None
    try:
        path = _resolve(source)
    except ValueError:  # a null character
        return None
    return path if any(path.is_relative_to(_resolve(folder)) for folder in folders) else None


def _resolve(source: str) -> Path:
    if source.startswith(FILES):
        source = unquote(source.removeprefix("file://"))
    return Path(os.path.realpath(source))


def host_allowed(url: str, hosts: Sequence[str]) -> bool:
    """Match a URL against entries of the forms `host`, `host:port`, `*.domain` and `*`."""
    if "*" in hosts:
        return True
    if (match := _URL.match(url)) is None:
        return False
    host = match[2].lower()
    port = int(match[3] or (443 if match[1] == "https" else 80))
    return any(
        name.endswith(pattern[1:]) if pattern.startswith("*.") else name == pattern
        for pattern in hosts
        for name in (host, f"{host}:{port}")
    )
