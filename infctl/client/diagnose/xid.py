"""Looks up an Xid in the bundled catalogue. Needs no cluster."""

import re

from infctl.config.xid_catalogue import load
from infctl.domain.errors import UsageError
from infctl.domain.gpu.xid.decode import Catalogue
from infctl.domain.gpu.xid.meaning import XidMeaning

_XID = re.compile(r"(?:(s?xid)[- ]?)?([0-9]{1,10})", re.IGNORECASE | re.ASCII)


def explain(word: str, *, sxid: bool = False) -> tuple[Catalogue, XidMeaning]:
    """Look up `79`, `xid-79` or `sxid-12028`. Raises UsageError for anything else."""
    match = _XID.fullmatch(word.strip())
    if match is None:
        raise UsageError(f"{word!r} is not an Xid number", hint="infctl xid explain 79")
    catalogue = load()
    return catalogue, catalogue.meaning(int(match[2]), switch=sxid or (match[1] or "").lower() == "sxid")
