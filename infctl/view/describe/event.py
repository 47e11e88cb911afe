"""`infctl describe event`: an event and the others that belong to the same fault."""

from __future__ import annotations

import json

from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import clock
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    e = ctx.snapshot.events[name]
    page = Page(f"event/{name}", e.kind, Tone.PLAIN, e.message or e.reason)
    page.fact("At", clock(e.at, ctx.now), ctx.ago(e.at), e.at)
    page.fact("Subject", e.subject)
    page.fact("Actor", e.actor)
    page.fact("Reason", e.reason)
    if e.fault_id:
        page.fact("Fault", e.fault_id)
    for key, value in e.fields.items():
        page.fact(key, value if isinstance(value, str) else json.dumps(value))
    if e.fault_id:
        ctx.add_events(page, "", faults=[e.fault_id])
    else:
        ctx.add_events(page, e.subject)
    kind, slash, _ = e.subject.partition("/")
    if slash and kind in ("node", "pool", "group", "endpoint", "stream", "gateway"):
        page.step("See its current state:", "infctl describe", e.subject)
    return page
