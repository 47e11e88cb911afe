"""Tools that only OpenAI's or Anthropic's service defines or runs, such as `web_search`.

Agents declare them by default, so a request is served without them, unless its `tool_choice` needs one.
"""

import re
from collections.abc import Iterable

from infctl_daemon.gateway.errors import ClientError, invalid

MAX_NAMES = 16  # they go into a header, whose size proxies limit
_HEADER_SAFE = re.compile(r"[A-Za-z0-9_.-]{1,64}")


def ignored_names(tool_types: Iterable[str]) -> list[str]:
    """Return the entries of `x-infctl-ignored`. The types are the client's text, so only plain ones are repeated."""
    names = (f"tools.{tool_type}" if _HEADER_SAFE.fullmatch(tool_type) else "tools" for tool_type in tool_types)
    return list(dict.fromkeys(names))[:MAX_NAMES]


def forced_tool_error(tool_type: str) -> ClientError:
    message = (
        f"tool_choice needs the tool {tool_type[:40]!r}, but this server has no hosted or built-in tools. "
        "Use auto, or declare a tool that the client runs"
    )
    return invalid(message, "tool_choice", code="unsupported_tool")
