"""Waits for stream records, which a gateway writes in the background."""

from tests.support.clients.stream_client import Seen, until
from tests.support.clusters.cluster import Cluster


async def recorded(cluster: Cluster, seen: Seen, group: str) -> None:
    """Wait until etcd says that the stream is on this group."""

    async def there() -> bool:
        record = await cluster.stream(seen.stream)
        return record is not None and record.group == group

    await until(there, 20, f"the record of {seen.stream} names {group}")
