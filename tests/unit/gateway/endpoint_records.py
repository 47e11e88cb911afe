"""Records of endpoints that no engine serves."""

from infctl.store.records.cluster import EndpointRecord

ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="", model="m", revision="r", tokenizer="",
    tokenizer_digest="", context_length=4096, vocab_size=256, max_running=1, max_queued=1, reasoning_parser="qwen3",
    tool_call_parser="qwen25",
)  # fmt: skip


def endpoint(group: str) -> EndpointRecord:
    return EndpointRecord(
        group=group, pool="chat", node="n1", generation=1, launch=f"{group}-aaaaaaaa", url="http://127.0.0.1:1",
        model="m", revision="r", tokenizer="", tokenizer_digest="d", context_length=4096, vocab_size=300,
        max_running=8, max_queued=8,
    )  # fmt: skip


def record(group: str, number: int) -> EndpointRecord:
    return EndpointRecord(
        group=group, pool="p", node="n", generation=number, launch=f"{group}-{number}", url="http://h:1", model="m",
        revision="r", tokenizer="/t", tokenizer_digest=group, context_length=100 * number, vocab_size=9, max_running=4,
        max_queued=4,
    )  # fmt: skip
