"""Builds a group's fault notices: one per launch, however often the write is retried."""

import msgspec

from infctl.domain.causes import explains
from infctl.store.records.cluster import FaultNotice
from infctl.store.stamp import fault_id, now_ms, now_text


class FaultNotices:
    """Holds the notice of the latest ended launch. `node` is the writer."""

    def __init__(self, node: str, group: str) -> None:
        self._node = node
        self._group = group
        self._last: FaultNotice | None = None

    def of(self, launch: str) -> FaultNotice | None:
        """Return the launch's notice, if it has one."""
        return self._last if self._last is not None and self._last.launch == launch else None

    def make(
        self,
        launch: str,
        generation: int,
        reason: str,
        evidence: str,
        fault: str = "",
        precedence: int = 0,
        xid: int | None = None,
    ) -> FaultNotice:
        """Create the launch's notice, or return the existing one. `fault` is the id of its cause, if any.

        A better explanation replaces the reason and evidence but never the id, under which streams have migrated.
        """
        notice = self.of(launch)
        if notice is not None:
            if explains(reason, notice.reason):
                notice = msgspec.structs.replace(notice, reason=reason, evidence=evidence, caused_by=fault, xid=xid)
                self._last = notice
            return notice
        self._last = FaultNotice(
            fault_id=fault or fault_id(),
            group=self._group,
            launch=launch,
            generation=generation,
            reason=reason,
            evidence=evidence,
            by=f"node/{self._node}",
            at=now_text(),
            at_ms=now_ms(),
            precedence=precedence,
            xid=xid,
        )
        return self._last
