"""`DELETE /v1/streams/<id>`: cancels a stream wherever it is. While its gateway responds, that needs no store."""

from collections.abc import Callable
from dataclasses import dataclass

from infctl_daemon.gateway.auth.principal import Principal
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.resume.peers import Peers
from infctl_daemon.gateway.resume.remote_cancel import RemoteCanceller
from infctl_daemon.gateway.streams.request_registry import RequestRegistry


@dataclass(eq=False)
class Canceller:
    requests: RequestRegistry
    peers: Peers
    remote: RemoteCanceller
    is_after_outage: Callable[[], bool]

    async def cancel(self, name: str, principal: Principal) -> dict[str, str]:
        """Return the response body, `{id, state}`. Raises ClientError."""
        peers = self.peers
        if state := self.requests.cancel(name, principal) or await peers.cancel(peers.siblings, name, principal):
            return {"id": name, "state": state}
        try:
            return await self.remote.cancel(name, principal, after_outage=self.is_after_outage())
        except ClientError:
            state = await peers.cancel(peers.others, name, principal)
            if state := state or await peers.cancel(await self.remote.find_unlisted_owners(name), name, principal):
                return {"id": name, "state": state}
            raise
