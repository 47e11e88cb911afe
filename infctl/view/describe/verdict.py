"""`infctl describe verdict`: a refused request or a load limit, and the crashes behind it."""

from infctl.store.records.poison import PoisonRecord
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import clock
from infctl.view.state.verdicts import list_verdicts
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    verdict = list_verdicts(ctx.snapshot)[name]
    record = verdict.record
    page = Page(f"verdict/{name}", verdict.type, Tone.WARN, verdict.message)
    page.fact("Last change", ctx.ago(record.at))
    page.fact("Expires", clock(record.expires_at, ctx.now))
    page.fact("Crashed launches", *record.launches)
    if isinstance(record, PoisonRecord):
        if record.refused_until:
            page.fact("Refused until", clock(record.refused_until, ctx.now))
        page.fact("Last stream", record.stream)
    if record.group:
        page.step("See how the engine crashed:", "infctl describe", f"group/{record.group}")
    page.step(f"{verdict.hint[0].upper()}{verdict.hint[1:]}.")
    return page
