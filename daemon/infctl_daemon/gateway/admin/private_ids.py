"""Keeps other local users from listing streams on an admin port that has no authentication.

Anonymous clients are one principal, so a stream's id is all that it takes to read its output on the client port.
"""

from aiohttp import web
from aiohttp.typedefs import Handler

from infctl.adapters.peer_user import is_from_owner
from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.admin.history_routes import HISTORY_PATH
from infctl_daemon.gateway.errors import ClientError


@web.middleware
async def keep_ids_private(request: web.Request, handler: Handler) -> web.StreamResponse:
    lists_all_streams = request.path == "/v1/streams" and "ids" not in request.query
    if (lists_all_streams or request.path.startswith(HISTORY_PATH)) and not is_from_owner(request.transport):
        message = (
            "only root and the gateway's user can list streams and read the history; use sudo, or set adminTokenFile"
        )
        raise ClientError(ErrorType.UNAUTHORIZED, message, status=403)
    return await handler(request)
