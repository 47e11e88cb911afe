"""`infctl describe model`: where its weights are, and who needs them."""

from infctl.store.model_use import find_users
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import size
from infctl.view.state.weights import list_models, state_of
from infctl.view.tones import Tone


def describe(ctx: PageContext, name: str) -> Page:
    copies = list_models(ctx.snapshot)[name]
    first = next(iter(copies.values()))
    users = find_users(ctx.snapshot, first)
    page = Page(f"model/{name}", "Needed" if users else "Unused", Tone.PLAIN, first.name)
    page.fact("Pools", *users)
    for node, copy in copies.items():
        origin = "downloaded by infctl" if copy.is_ours else ""
        page.fact(f"node/{node}", state_of(copy).lower(), size(copy.size), origin, copy.problem)
    if not users and any(copy.is_ours for copy in copies.values()):
        page.step("No pool or kept revision needs it.", "infctl models prune")
    return page
