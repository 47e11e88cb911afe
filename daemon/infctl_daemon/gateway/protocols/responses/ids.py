"""The ids of responses and their items. Both contain the request id, so they are the same at every gateway."""

from infctl.domain.ids import is_stream_id, request_of

_ITEM_PREFIXES = {"message": "msg", "reasoning": "rs", "function_call": "fc", "custom_tool_call": "ctc"}


def response_id(request: str) -> str:
    return f"resp_{request}"


def item_id(request: str, kind: str, index: int) -> str:
    return f"{_ITEM_PREFIXES[kind]}_{request}_{index}"


def request_of_response(response: str) -> str:
    """Return the request id in a response id, or "" if no gateway made that id."""
    prefix, _, request = response.partition("_")
    return request if prefix == "resp" and is_stream_id(request) and not request_of(request) else ""


def response_of_item(item: str) -> str:
    """Return the id of the response that would have this item."""
    return response_id(item.partition("_")[2].partition("_")[0])
