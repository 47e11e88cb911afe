"""The modes of the detail view."""

from __future__ import annotations

from enum import StrEnum


class Mode(StrEnum):
    PAGE = "page"
    WHY = "why"
    DOCUMENT = "document"
    LOG = "log"
