"""The modes of the detail view."""

from enum import StrEnum


class Mode(StrEnum):
    PAGE = "page"
    WHY = "why"
    DOCUMENT = "document"
    LOG = "log"
