"""The KV transfer of an attempt on a prefill/decode pair: part of a stream's record."""

import msgspec


class TransferRecord(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The KV of the first `tokens` tokens moves from the launch `source` of `group` to the attempt's launch.

    `tokens` is 0 if only the engine can count them, as with images. `revisions` are the names that the engines may
    report for their weights. `shared`: the source also publishes its KV to the pool's store. `done_ms` is the Unix time
    at which the source confirmed the transfer; `seconds` is its duration after the prefill, if the engine reports it.
    `publish_seconds` is the time from the prefill until the store had the prompt, once that is known.
    """

    group: str
    source: str
    room: int
    tokens: int = 0
    revisions: tuple[str, ...] = ()
    shared: bool = False
    failed: bool = False  # although both workers were running
    done_ms: float = 0.0
    seconds: float | None = None
    publish_seconds: float | None = None
