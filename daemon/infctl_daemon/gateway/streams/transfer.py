"""Binds a KV transfer to one attempt, and checks what its workers report against that.

Invariant: the room derives from the request, its epoch, the revision, both launches with their generations, and the
token range. A decode worker accepts KV only for its room, so KV of any other attempt cannot reach it.
"""

from infctl.domain.ids import room_of
from infctl.store.records.cluster import EndpointRecord
from infctl.store.records.transfer import TransferRecord
from infctl_daemon.gateway.upstream.frames import FrameMeta


def bind(
    rid: str, source: EndpointRecord, destination: EndpointRecord, tokens: int, rank: int | None = None
) -> TransferRecord:
    """Return the transfer of the engine request `rid`, which names the stream and its epoch.

    `rank` is the source's attention rank that should compute the prompt.
    """
    ends = (source, destination)
    launches = " ".join(f"{end.launch}/{end.generation}" for end in ends)
    room = room_of(f"{rid} {source.revision} {launches} {tokens}")
    if rank is not None:  # both workers take the room modulo the number of ranks
        room -= (room - rank) % source.attention_ranks
    return TransferRecord(
        group=source.group,
        source=source.launch,
        room=room,
        tokens=tokens,
        revisions=tuple(sorted({name for end in ends for name in (end.revision, end.legacy_revision) if name})),
        shared=bool(source.kv_identity),
    )


def mismatch(transfer: TransferRecord, rid: str, meta: FrameMeta) -> str:
    """Return how a worker's report differs from the transfer, or "". A field that it leaves out is not compared."""
    if meta.id and meta.id != rid:
        return "the completion is for another request or epoch"
    if meta.weight_version and meta.weight_version not in transfer.revisions:
        return f"the completion is for the revision {str(meta.weight_version)[:64]!r}"
    if meta.prompt_tokens and transfer.tokens and meta.prompt_tokens != transfer.tokens:
        return f"the completion is for {meta.prompt_tokens} tokens, not {transfer.tokens}"
    return ""
