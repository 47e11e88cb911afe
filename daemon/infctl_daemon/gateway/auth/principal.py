"""The identity of a client. Only the principal that created a stream, or an operator, may read, resume or cancel it."""

from dataclasses import dataclass

from aiohttp import web


@dataclass(frozen=True, slots=True)
class Principal:
    """`name` is a valid name (`domain.ids`) and stays the same when keys are rotated. `key_id` does not."""

    name: str
    operator: bool = False
    weight: float = 1.0
    key_id: str = ""  # empty unless an API key authenticated it

    def may_access(self, owner: str) -> bool:
        return self.operator or self.name == owner


ANYONE = Principal("anyone")  # anonymous clients
_KEY = web.RequestKey("principal", Principal)


def principal_of(request: web.Request) -> Principal:
    """Return the principal that this listener authenticated, or `ANYONE`."""
    principal: Principal = request.get(_KEY, ANYONE)
    return principal


def set_principal(request: web.Request, principal: Principal) -> None:
    """Attach the principal to the request."""
    request[_KEY] = principal


ROLLOUT_PROBE = Principal("infctl-probe")
