"""What the history adds to `infctl explain stream/ID`: where a request's time went, and what else happened then."""

from collections import defaultdict
from datetime import datetime

from infctl.store.records.history import RUNNING, RequestRow, Sums
from infctl.store.stamp import ms_of, text_of
from infctl.store.usage_sums import MINUTE, UsageTable, add_sums
from infctl.view.describe.context import PageContext, count
from infctl.view.describe.page import Page
from infctl.view.describe.stream import ERROR_MEANINGS
from infctl.view.history.merge import ended_ms, format_time, round_period
from infctl.view.history.usage import percentile_seconds
from infctl.view.humanize import latency
from infctl.view.tones import Tone

BAR_WIDTH = 30  # fits beside the longest stage in 80 columns
NOTABLE_WAIT_MS = 1000  # a person notices it
CAUSE_MS = MINUTE  # an event this long before a request may be why it was slow
MAX_KEYS = 5
_STAGES = {
    "prepare_ms": "reading and rendering",
    "launch_ms": "queue: for an engine",
    "admission_ms": "queue: for admission",
    "slot_ms": "queue: for a slot",
    "turn_ms": "queue: for its turn",
    "prefill_ms": "prefill",
    "decode_ms": "decoding",
    "recovery_ms": "recovery",
    "delivery_ms": "sending the end",
}
_TONES = {"failed": Tone.BAD, "refused": Tone.WARN}


def request_page(row: RequestRow) -> Page:
    """Begin the page of a request that has no record in the store."""
    why = ERROR_MEANINGS.get(row.error, "")
    if row.is_cut:
        why = f"gateway/{row.gateway_id} went away before its end, and no other took it over"
    page = Page(f"stream/{row.id}", row.outcome.upper(), _TONES.get(row.outcome, Tone.GOOD), why)
    page.fact("Model", row.model)
    page.fact("Worker", f"group/{row.group}" if row.group else "none", f"through gateway/{row.gateway_id}")
    if row.error:
        page.fact("Error", row.error)
    if row.migrations:
        page.fact("Migrations", count(row.migrations, "migration") + " after a fault")
    return page


def add_times(page: Page, row: RequestRow, now: datetime) -> None:
    bound = "at least " if row.is_cut or row.outcome == RUNNING else ""
    page.fact("Client", f"key {row.key}" if row.key else "not authenticated", f"API {row.api}")
    page.fact(
        "Tokens",
        f"{row.prompt_tokens} in the prompt",
        f"{row.cached_tokens} of them cached",
        f"{bound}{row.output_tokens} generated",
    )
    page.fact(
        "Time",
        f"arrived {format_time(ms_of(row.started_at), now)}",
        "" if row.ttft_ms is None else f"first token after {latency(row.ttft_ms / 1000)}",
        f"{bound}{latency(row.duration_ms / 1000)} in all",
    )
    rows = []
    for stage, label in _STAGES.items():
        if milliseconds := getattr(row, stage):
            share = milliseconds / row.duration_ms
            rows.append((label, latency(milliseconds / 1000), f"{share:.0%}", "█" * round(share * BAR_WIDTH)))
    page.table("Where its time went", ("STAGE", "TIME", "SHARE", ""), rows, right="TIME SHARE")


def describe_wait(row: RequestRow) -> str:
    """Return "" unless it waited for long."""
    if row.queued_ms < NOTABLE_WAIT_MS:
        return ""
    wait = f"it {'has ' if row.outcome == RUNNING else ''}waited {latency(row.queued_ms / 1000)} in the gateway's queue"
    if 2 * row.launch_ms > row.queued_ms:
        return f"{wait}, because no engine was ready for it"
    if 2 * row.turn_ms > row.queued_ms:
        return f"{wait} for its turn, because the caches were full of other live conversations"
    return f"{wait}, behind {count(row.requests_ahead, 'other request')}" if row.requests_ahead else wait


def find_period(row: RequestRow, now_ms: float) -> tuple[int, int]:
    """Return a period for `sum_usage` in which the request ran, and those ahead of it probably started."""
    since_ms, until_ms = round_period(ms_of(row.started_at) - MINUTE, ended_ms(row, now_ms), now_ms)
    has_minutes = round_period(until_ms + MINUTE, None, now_ms)[0] > until_ms
    return since_ms, until_ms + (MINUTE if has_minutes else 60 * MINUTE)


def add_surroundings(ctx: PageContext, page: Page, row: RequestRow, usage: UsageTable) -> tuple[str, str]:
    """Add the other requests for its model. Return the times between which the cluster's events matter to it."""
    by_key: dict[str, Sums] = defaultdict(Sums)
    for (_, key, model), sums in usage.sums.items():
        if model == row.model and sums.requests:
            add_sums(by_key[key], sums)
    busiest = sorted(by_key.items(), key=lambda item: -_count_work(item[1]))[:MAX_KEYS]
    since = format_time(usage.since_ms, ctx.now)
    until = format_time(usage.until_ms, ctx.now)
    page.table(
        f"The busiest keys of its model, from {since} to {until}",
        ("KEY", "REQUESTS", "ERRORS", "PREFILLED", "OUTPUT", "TTFT P95"),
        [_key_row(key, sums) for key, sums in busiest],
        right="REQUESTS ERRORS PREFILLED OUTPUT",
    )
    if row.queued_ms >= NOTABLE_WAIT_MS:
        command = ["--since", since, "--until", until, "--sort-by", "ttft"]
        page.step("See the slowest requests of that time:", "infctl streams ls", *command)
    return text_of(ms_of(row.started_at) - CAUSE_MS), text_of(ended_ms(row, ctx.now.timestamp() * 1000))


def _count_work(sums: Sums) -> int:
    return sums.prompt_tokens - sums.cached_tokens + sums.output_tokens


def _key_row(key: str, sums: Sums) -> tuple[str, ...]:
    counts = sums.requests, sums.failed + sums.refused, sums.prompt_tokens - sums.cached_tokens, sums.output_tokens
    return key or "-", *map(str, counts), latency(percentile_seconds(sums.ttft, 95))
