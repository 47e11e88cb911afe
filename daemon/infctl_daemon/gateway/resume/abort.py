"""`POST /abort_request`: asks every gateway process, because the store does not know clients' ids."""

from dataclasses import dataclass

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.streams.abort import Abort
from infctl_daemon.gateway.streams.request_registry import RequestRegistry


@dataclass(eq=False)
class Aborter:
    requests: RequestRegistry
    peers: Peers
    table: RoutingTable

    async def abort(self, abort: Abort, principal: Principal) -> int:
        """Return how many requests it ended. Raises ClientError if what it should end may still be running."""
        if not abort.rid and not abort.abort_all:
            return 0
        answers = [self.requests.abort(abort, principal), *await self.peers.abort(abort, principal)]
        counts = [count for count in answers if count is not None]
        # a gateway whose peer port is on another host's loopback was not asked
        missing = max(len(answers), self.table.cluster_load.peer_load.gateways) - len(counts)
        if missing and (abort.abort_all or not any(counts)):
            message = (
                f"{missing} of the gateways did not confirm the abort; "
                "try again, check their `peer` addresses, or use DELETE /v1/streams/ID"
            )
            raise ClientError(ErrorType.UNAVAILABLE, message)
        return sum(counts)
