"""The lines of `infctl describe` on how long requests wait for a pool's next launch."""

from infctl.domain.model import EndpointState
from infctl.store.launch_forecast import forecast_launch
from infctl.store.records.cluster import PoolSpec
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.humanize import duration
from infctl.view.state.load import count_serving


def add_launch_wait(ctx: PageContext, page: Page, pool: PoolSpec | None) -> None:
    if pool is None or not pool.launch_wait:
        return
    endpoints = ctx.snapshot.endpoints.values()
    draining = {endpoint.group for endpoint in endpoints if endpoint.state == EndpointState.DRAINING}
    forecast = forecast_launch(ctx.snapshot, pool, draining, ctx.now.timestamp() * 1000.0)
    last_launch = f"a launch takes about {duration(forecast.duration)}" if forecast.duration else ""
    page.fact("Launch wait", f"requests wait up to {duration(pool.launch_wait)}", last_launch)
    if not count_serving(ctx.snapshot, pool.name):
        page.fact("Next launch", str(forecast))
