"""`infctl describe`: builds the requested pages from one snapshot."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from infctl.client.connect import ClusterTarget
from infctl.client.query.positions import update_positions
from infctl.client.state.read import (
    EVERYTHING,
    combine_not_found,
    list_warnings,
    pick,
    read_available,
    read_prefixes,
)
from infctl.domain.errors import NotFound
from infctl.ports.store import Store
from infctl.store.keys import Keys
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.describe.registry import DESCRIBE, SHOW_TOKENS
from infctl.view.documents.build import documents
from infctl.view.kinds import Kind


@dataclass(frozen=True, slots=True)
class Described:
    """The pages, warnings about data that could not be read, and an error for any names not found."""

    pages: list[Page]
    warnings: list[str]
    missing: NotFound | None = None


async def describe(
    store: Store, keys: Keys, cluster_target: ClusterTarget, names_by_kind: Mapping[Kind, list[str]], now: datetime
) -> Described:
    """Build the pages in the requested order; no names means all objects of the kind. Raises StoreError."""
    read = read_prefixes if Kind.STREAM in names_by_kind else read_available
    snapshot = await read(store, keys, (*EVERYTHING, "verdicts"))
    warnings = list_warnings(snapshot)
    if names_by_kind.keys() & SHOW_TOKENS:
        warnings += await update_positions(snapshot, cluster_target)
    ctx = PageContext(snapshot, now)
    pages: list[Page] = []
    errors: list[NotFound | None] = []
    for kind, names in names_by_kind.items():
        picked, missing = pick(documents(snapshot, kind), kind, names)
        errors.append(missing)
        pages.extend(DESCRIBE[kind](ctx, str(d["metadata"]["name"])) for d in picked)
    return Described(pages, warnings, combine_not_found(errors))
