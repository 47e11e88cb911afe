"""Cross-origin requests from browsers. No origin is allowed unless `corsOrigins` names it."""

from aiohttp import web

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.errors import ClientError

ORIGINS = web.AppKey("origins", frozenset[str])
EXPOSED_HEADERS = (
    "x-infctl-request-id, x-infctl-recovery, x-infctl-position, x-infctl-ignored, retry-after, x-should-retry"
)


def allow_origins(app: web.Application, origins: frozenset[str]) -> None:
    """Add CORS headers to every response that aiohttp prepares."""
    app[ORIGINS] = origins
    if origins:
        app.on_response_prepare.append(_add_headers)


def cors_headers(request: web.Request) -> dict[str, str]:
    """Return the CORS headers of a response. Only a named origin may use the browser's cookies and certificates."""
    if not (origins := request.app.get(ORIGINS)):
        return {}
    headers = {"vary": "origin", "access-control-expose-headers": EXPOSED_HEADERS}
    origin = request.headers.get("origin", "*")
    if origin != "*" and origin in origins:
        return headers | {"access-control-allow-origin": origin, "access-control-allow-credentials": "true"}
    if "*" in origins:
        return headers | {"access-control-allow-origin": "*"}
    return {"vary": "origin"}


def is_preflight(request: web.Request) -> bool:
    """Return whether this is a CORS preflight. Browsers send no API key with a preflight."""
    return request.method == "OPTIONS" and "access-control-request-method" in request.headers


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(cors_headers(request))


def answer_preflight(request: web.Request) -> web.Response:
    """Raises ClientError."""
    if "access-control-allow-origin" not in cors_headers(request):
        message = "this origin is not allowed; add it to --cors-origins, or to corsOrigins in gateway.yaml"
        raise ClientError(ErrorType.INVALID_REQUEST, message, code="origin_not_allowed", param="origin", status=403)
    requested = request.headers.get("access-control-request-headers", "")
    headers = {
        "access-control-allow-methods": "GET, POST, PUT, DELETE",
        "access-control-allow-headers": requested if requested.isascii() and requested.isprintable() else "",
        "access-control-max-age": "600",
    }
    return web.Response(status=204, headers=headers)
