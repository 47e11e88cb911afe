"""Decodes JSON request bodies. Every decoding failure becomes a client error, which names the field if there is one."""

import contextlib
import re
import time
from collections.abc import Container
from types import NoneType
from typing import Any, get_args

import msgspec

from infctl_daemon.gateway.errors import invalid
from infctl_daemon.gateway.request.size_limits import MAX_FIELDS, SLICE_BYTES, YIELD_SECONDS, check_at_most

raw_fields = msgspec.json.Decoder(dict[str, msgspec.Raw])
any_value = msgspec.json.Decoder()
_ids_decoder = msgspec.json.Decoder(list[int])
DECODE_BYTES = 32 * 1024  # copies of this size reuse their memory; larger ones cost page faults
_COMMA = re.compile(b",")
_NULL = msgspec.Raw(b"null")
_MAX_SCALAR_BYTES = 32  # bytes; longer values are left as they are
_BOOLEANS = {
    **dict.fromkeys(("1.0", "on", "t", "y", "yes"), True),
    **dict.fromkeys(("0.0", "off", "f", "n", "no"), False),
}


def decode(decoder: msgspec.json.Decoder[Any], body: bytes | msgspec.Raw) -> Any:
    """Decode a body. Raises ClientError."""
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        message = str(error)
        param = message.rpartition("`$.")[2].rstrip("`") if "`$." in message else None
        if "missing required field" in message:
            param = message.partition("`")[2].partition("`")[0]
        raise invalid(message, param) from None
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise invalid(f"the body is not valid JSON: {error}", code="malformed_json") from None


def split_ids(body: bytes, fields: dict[str, msgspec.Raw], name: str) -> tuple[list[int] | None, bytes]:
    """If the field `name` is a flat list of integers, return it, and the body with an empty list in its place.

    One call of a decoder holds the GIL throughout, so a long list is decoded in slices, with a turn for the event loop
    after every SLICE_BYTES. A body of that size must be parsed in a thread.
    """
    text = memoryview(fields.get(name, b""))
    if bytes(text[:1]) != b"[":
        return None, body
    ids: list[int] = []
    start = 1
    yield_at = 0 if len(text) > SLICE_BYTES else len(text)
    while start < len(text):
        if start >= yield_at:
            time.sleep(YIELD_SECONDS)
            yield_at = start + SLICE_BYTES
        comma = _COMMA.search(text, start + DECODE_BYTES)
        end = comma.start() if comma else len(text) - 1
        try:
            ids += _ids_decoder.decode(b"".join((b"[", text[start:end], b"]")))
        except ValueError:
            return None, body
        start = end + 1
    return ids, msgspec.json.encode({**fields, name: []})


class LaxDecoder:
    """Decodes a body as SGLang's pydantic models do, and also takes `null` for any optional field.

    So `2.0`, `"2"` and `true` are integers, and `1` and `"yes"` are booleans. The fields in `no_booleans` take none.
    """

    def __init__(self, body: type[msgspec.Struct], no_booleans: Container[str] = ()) -> None:
        self._strict = msgspec.json.Decoder(body)
        self._lax = msgspec.json.Decoder(body, strict=False)
        self._types = {field.name: get_args(field.type) or (field.type,) for field in msgspec.structs.fields(body)}
        self._no_booleans = no_booleans

    def other_fields(self, fields: dict[str, msgspec.Raw]) -> dict[str, Any]:
        """Decode the fields that the body's type lacks, except those that are null. Raises ClientError."""
        check_at_most(len(fields), MAX_FIELDS, "fields", "body")
        return {
            name: decode(any_value, raw) for name, raw in fields.items() if name not in self._types and raw != _NULL
        }

    def decode(self, body: bytes) -> Any:
        """Raises ClientError."""
        with contextlib.suppress(msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
            return self._strict.decode(body)
        fields: dict[str, Any] = {}
        for name, raw in decode(raw_fields, body).items():
            types = self._types.get(name)
            if types is None or (raw == _NULL and NoneType not in types):
                continue
            fields[name] = raw
            if len(raw) <= _MAX_SCALAR_BYTES and str not in types:
                value = decode(any_value, raw)
                if bool in types:
                    fields[name] = _BOOLEANS.get(str(value).lower(), value)
                elif isinstance(value, bool) and name not in self._no_booleans and (int in types or float in types):
                    fields[name] = int(value)
                elif isinstance(value, str) and (int in types or float in types):
                    fields[name] = value.strip()
        return decode(self._lax, msgspec.json.encode(fields))
