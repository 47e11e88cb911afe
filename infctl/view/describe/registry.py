"""Maps each kind to the function that builds its `describe` page."""

from collections.abc import Callable

from infctl.view.describe import endpoint, event, gateway, gpu, group, model, node, pool, stream, verdict
from infctl.view.describe.context import PageContext
from infctl.view.describe.page import Page
from infctl.view.kinds import Kind

DESCRIBE: dict[Kind, Callable[[PageContext, str], Page]] = {
    Kind.NODE: node.describe,
    Kind.GPU: gpu.describe,
    Kind.POOL: pool.describe,
    Kind.GROUP: group.describe,
    Kind.ENDPOINT: endpoint.describe,
    Kind.STREAM: stream.describe,
    Kind.GATEWAY: gateway.describe,
    Kind.EVENT: event.describe,
    Kind.VERDICT: verdict.describe,
    Kind.MODEL: model.describe,
}
SHOW_TOKENS = frozenset({Kind.ENDPOINT, Kind.GATEWAY, Kind.GROUP, Kind.STREAM})  # pages with streams' positions
