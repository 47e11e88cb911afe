"""Responses and Messages serve a request without its hosted tools, unless it forces one."""

import pytest

from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.protocols.chat.fallback import fallback_batch
from infctl_daemon.gateway.protocols.hosted_tools import MAX_NAMES, ignored_names
from infctl_daemon.gateway.request.prepared import ServedVariant
from tests.unit.gateway.byte_tokenizers import TOKENIZER
from tests.unit.gateway.endpoint_records import endpoint
from tests.unit.gateway.protocols import messages_bodies as messages
from tests.unit.gateway.protocols.responses_bodies import LOOK, translated

SEARCH = {"type": "web_search"}


def allowed(mode, *tools):
    return {"type": "allowed_tools", "mode": mode, "tools": tools}


@pytest.mark.parametrize(
    ("read", "tools", "choice", "offered"),
    [
        (translated, [SEARCH, LOOK, SEARCH], "auto", ["look"]),
        (translated, [SEARCH, LOOK], "required", ["look"]),
        (translated, [SEARCH, LOOK], allowed("required", SEARCH, LOOK), ["look"]),
        (translated, [SEARCH, LOOK], allowed("auto", SEARCH), []),
        (translated, [{"type": "mcp", "server_label": "docs"}], None, []),
        (messages.read, [messages.SEARCH, messages.LOOK], {"type": "any"}, ["look"]),
        (messages.read, [messages.SEARCH], {"type": "auto"}, []),
    ],
)
def test_hosted_tools_are_left_out_and_named(read, tools, choice, offered):
    request = read(tools=tools, tool_choice=choice)
    assert [tool["function"]["name"] for tool in request.rendering.get("tools") or ()] == offered
    assert fallback_batch(request, [10], ServedVariant(endpoint("a"), TOKENIZER)).ignored == [
        f"tools.{tools[0]['type']}"
    ]


@pytest.mark.parametrize(
    ("read", "tools", "choice"),
    [
        (translated, [SEARCH, LOOK], SEARCH),
        (translated, [SEARCH], "required"),
        (translated, [SEARCH, LOOK], allowed("required", SEARCH)),
        (messages.read, [messages.SEARCH], {"type": "any"}),
        (messages.read, [messages.SEARCH, messages.LOOK], {"type": "tool", "name": "web_search"}),
    ],
)
def test_forcing_a_hosted_tool_is_refused(read, tools, choice):
    with pytest.raises(ClientError) as refused:
        read(tools=tools, tool_choice=choice)
    assert (refused.value.status, refused.value.code, refused.value.param) == (400, "unsupported_tool", "tool_choice")
    assert "web_search" in refused.value.message


def test_ignored_names_fit_into_a_header():
    assert ignored_names(["two\r\nlines", "漢字", "x" * 9000]) == ["tools"]
    assert len(ignored_names(map(str, range(9000)))) == MAX_NAMES
