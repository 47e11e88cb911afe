"""Who shares a queue or a cache."""

from typing import NamedTuple


class Tenant(NamedTuple):
    """An API key's requests of one priority. Lower numbers go first."""

    priority: int
    name: str = ""
    weight: float = 1.0
