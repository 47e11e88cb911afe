"""Types of the JSON lines that `-w` prints, distinguished by `type`."""

from infctl.view.models.base import View
from infctl.view.models.resources import AnyView


class AddedLine(View, frozen=True, kw_only=True, tag_field="type", tag="ADDED"):
    """An object that existed when the watch started, or was created since."""

    object: AnyView


class ModifiedLine(View, frozen=True, kw_only=True, tag_field="type", tag="MODIFIED"):
    """The new version of a changed object."""

    object: AnyView


class DeletedLine(View, frozen=True, kw_only=True, tag_field="type", tag="DELETED"):
    """The last version of a deleted object."""

    object: AnyView


class BookmarkLine(View, frozen=True, kw_only=True, tag_field="type", tag="BOOKMARK"):
    """All changes up to this etcd revision have been reported."""

    revision: int


class DisconnectedLine(View, frozen=True, kw_only=True, tag_field="type", tag="DISCONNECTED"):
    """The connection to etcd is lost until the next line."""

    reason: str


type WatchLine = AddedLine | ModifiedLine | DeletedLine | BookmarkLine | DisconnectedLine
