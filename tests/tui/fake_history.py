"""Made-up requests and events for the fake cluster, which its gateways serve in place of a history.

The hour has rollouts at 08:37 and 08:50, and at 09:23 a fault of llama, after which requests queue.
"""

import functools
import math
import random
from collections.abc import Sequence
from typing import Any

from infctl.client.query.history import History
from infctl.store.records.cluster import EventRecord
from infctl.store.records.history import HistoryAnswer, RequestRow
from infctl.store.stamp import ms_of, text_of
from infctl.store.usage_sums import MINUTE, UsageTable
from tests.tui.fake_cluster import NOW, ago

NOW_MS = NOW.timestamp() * 1000
KEYS = ("agents", "agents", "agents", "chat", "chat", "nightly-eval")
FAULT_MINUTES_AGO = 7
EVENTS = {
    "e0": EventRecord(at=ago(53 * 60), kind="rollout.complete", subject="pool/llama", actor="controller"),
    "e1": EventRecord(at=ago(40 * 60), kind="rollout.progressing", subject="pool/qwen", actor="controller"),
    "e2": EventRecord(at=ago(30 * 60), kind="fault.written", subject="group/qwen-c", actor="amy", reason="drained"),
    "e3": EventRecord(at=ago(390), kind="fault.written", subject="group/llama-c", actor="node/gpu-03", reason="xid"),
}


@functools.cache
def make_requests(models: Sequence[str] = ("llama", "qwen")) -> list[RequestRow]:
    dice = random.Random(1)
    rows = []
    for number, model in enumerate(models):
        for minutes_ago in (*range(1, 61), *range(90, 1400, 60)):
            wave = 1.2 + math.sin(minutes_ago / 8 + 2 * number) / 2 + dice.random() / 4
            strain = max(0, 4 - (FAULT_MINUTES_AGO - minutes_ago)) if minutes_ago <= FAULT_MINUTES_AGO else 0
            strain *= model == "llama"
            for index in range(round(wave * 50 / len(models))):
                slot_ms = int(dice.random() * strain * 1500)
                prefill_ms = dice.randint(150, 700)
                decode_ms = dice.randint(4000, 20_000)
                prompt_tokens = dice.randint(2000, 30_000)
                is_refused = strain > 2 and index % 8 == 0
                row = RequestRow(
                    id=f"r{len(rows):05}q8t1w4z6b9d3f0g2h5j8k",
                    started_at=text_of(NOW_MS - minutes_ago * MINUTE + dice.randrange(MINUTE)),
                    gateway_id="gw-1",
                    key=dice.choice(KEYS),
                    api="chat",
                    model=model,
                )
                if is_refused:
                    row.outcome = "refused"
                    row.error = "overloaded"
                else:
                    row.group = f"{model}-a"
                    row.prompt_tokens = prompt_tokens
                    row.cached_tokens = int(prompt_tokens * dice.uniform(0.6, 1.0) / (1 + strain / 2))
                    row.output_tokens = decode_ms // 5
                    row.requests_ahead = slot_ms // 100
                    row.slot_ms = slot_ms
                    row.prefill_ms = prefill_ms
                    row.decode_ms = decode_ms
                    row.ttft_ms = slot_ms + prefill_ms
                    row.duration_ms = row.ttft_ms + decode_ms
                rows.append(row)
    return rows


class FakeHistory:
    """`ask` replaces `History._ask`. The gateways in `missing` do not answer; with `is_away`, none does."""

    def __init__(self, rows: Sequence[RequestRow] | None = None) -> None:
        self.rows = make_requests() if rows is None else rows
        self.missing: dict[str, str] = {}
        self.is_away = False
        self.routes: list[str] = []

    async def ask(self, history: History, route: str, **query: Any) -> list[HistoryAnswer]:
        self.routes.append(route)
        history.missing |= self.missing
        if self.is_away:
            return []
        history.answered = True
        answer = HistoryAnswer(database="fake")
        if route == "usage":
            table = UsageTable(query["since_ms"], query["until_ms"], query["step_ms"], query["by"].split(","))
            table.add_rows(self.rows)
            answer.sums = [(*labels, sums) for labels, sums in table.sums.items()]
        elif route == "events":
            answer.events = {name: event for name, event in EVENTS.items() if _is_within(event.at, query)}
        elif route == "keys":
            answer.last_used_ms = dict(sorted((row.key, int(ms_of(row.started_at))) for row in self.rows))
        elif "id" in query:
            answer.rows = [row for row in self.rows if row.id == query["id"]]
        else:
            answer.rows = [row for row in self.rows if _is_within(row.started_at, query)]
        return [answer]


def _is_within(at: str, query: dict[str, Any]) -> bool:
    return bool(query["since_ms"] <= ms_of(at) < query["until_ms"])
