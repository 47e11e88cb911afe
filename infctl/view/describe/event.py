"""`infctl describe event`: an event and the others that belong to the same fault."""

import json

from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import clock
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    event = ctx.snapshot.events[name]
    page = Page(f"event/{name}", event.kind, Tone.PLAIN, event.message or event.reason)
    page.fact("At", clock(event.at, ctx.now), ctx.ago(event.at), event.at)
    page.fact("Subject", event.subject)
    page.fact("Actor", event.actor)
    page.fact("Reason", event.reason)
    if event.fault_id:
        page.fact("Fault", event.fault_id)
    for key, value in event.fields.items():
        page.fact(key, value if isinstance(value, str) else json.dumps(value))
    if event.fault_id:
        ctx.add_events(page, "", faults=[event.fault_id])
    else:
        ctx.add_events(page, event.subject)
    kind, slash, _ = event.subject.partition("/")
    if slash and kind in ("node", "pool", "group", "endpoint", "stream", "gateway"):
        page.step("See its current state:", "infctl describe", event.subject)
    return page
