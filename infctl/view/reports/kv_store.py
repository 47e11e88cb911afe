"""The documents and the page of `infctl kv`."""

from collections.abc import Sequence
from typing import Any

from infctl.view.describe.context import count
from infctl.view.describe.page import Page
from infctl.view.humanize import duration, size
from infctl.view.models.base import View, as_document
from infctl.view.models.resources import ApiVersion, Metadata, as_list
from infctl.view.models.specs import KvStoreSpecView
from infctl.view.tones import Tone


class KvFolderView(View, frozen=True, kw_only=True):
    """The folder after the command. `corrupt` lists what `kv verify` found; `removed` counts by reason.

    `limit` is the bytes that it may have: its size limit, or less if its file system or the host's memory is short.
    """

    blocks: int
    bytes: int
    by_identity: dict[str, int]
    writing: int
    orphans: int
    corrupt: list[str]
    removed: dict[str, int]
    freed: int
    limit: int = 0


class KvStoreStatusView(View, frozen=True, kw_only=True):
    """`groups` maps each serving group to the identity of its KV, or to null if it does not use the store.

    `contents` is null if the folder cannot be read on this host, and `problem` says why. `reused` is whether a serving
    launch has loaded a block, or null if that is unknown. `warning` says why the pool gains nothing from the store.
    """

    folder: str
    groups: dict[str, str | None]
    contents: KvFolderView | None
    problem: str | None
    reused: bool | None = None
    warning: str | None = None
    hint: str | None = None


class KvStoreReportView(View, frozen=True, kw_only=True, tag_field="kind", tag="KvStore"):
    """A pool's shared KV store; its name is the pool's."""

    api_version: ApiVersion
    metadata: Metadata
    spec: KvStoreSpecView
    status: KvStoreStatusView


def as_documents(reports: Sequence[KvStoreReportView]) -> dict[str, Any]:
    return as_list("KvStore", [as_document(report) for report in reports])


def describe(report: KvStoreReportView, *, verified: bool, cleaned: bool) -> Page:
    pool = report.metadata.name
    spec = report.spec
    status = report.status
    contents = report.status.contents
    page = Page(f"pool/{pool}", "unreadable", Tone.BAD, status.problem or "", eventful=False)
    page.fact("Folder", status.folder)
    limit = spec.size_mib * 2**20 or (contents.limit if contents else 0)
    page.fact(
        "Limits",
        size(limit) if limit else "sized when an engine has loaded",
        f"unused for {duration(spec.max_age_seconds)}",
    )
    if contents is None:
        page.step("Run this on a host of the pool, as root or the engines' user, with the path mounted.")
    else:
        page.state = "corrupt" if contents.corrupt else "ok"
        page.tone = Tone.BAD if contents.corrupt else Tone.GOOD
        page.why = f"{count(contents.blocks, 'block')}, {size(contents.bytes)}"
        page.fact("Unpublished", f"{contents.writing} being written", count(contents.orphans, "orphan"))
        if verified:
            page.fact(
                "Checksums", f"{contents.blocks - len(contents.corrupt)} match", f"{len(contents.corrupt)} do not"
            )
        if cleaned:
            removed = [f"{number} {reason}" for reason, number in sorted(contents.removed.items())]
            page.fact("Removed", *([*removed, size(contents.freed)] if removed else ["nothing"]))
        if contents.corrupt:
            page.step("Engines refuse these blocks. To delete them:", "infctl kv gc", pool, "--verify")
        elif contents.orphans:
            page.step("Daemons sweep orphans. To do it now:", "infctl kv gc", pool)
    if status.reused is not None:
        page.fact("Reused", "yes" if status.reused else "nothing since the groups started")
    if status.warning:
        page.fact("Warning", status.warning)
        page.fact("Hint", status.hint or "")
        if page.tone is Tone.GOOD:
            page.state = "ineffective"
            page.tone = Tone.WARN
    rows = []
    for group, identity in status.groups.items():
        blocks = str(contents.by_identity.get(identity, 0)) if contents and identity else "-"
        rows.append((group, identity[:12] if identity else "not used", blocks))
    page.table("Groups (those of one identity share blocks)", ("GROUP", "IDENTITY", "BLOCKS"), rows, right="BLOCKS")
    if unused := [group for group, identity in status.groups.items() if not identity]:
        page.step("A group starts using the store at its next launch, or says why not:",
                  "infctl describe", f"group/{unused[0]}")  # fmt: skip
    return page
