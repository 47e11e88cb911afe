"""A proxy for etcd that refuses every call which some release from 3.4 to 3.7 reserves for root."""

import asyncio
import contextlib
from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc.aio

ROOT_ONLY = {"Status", "Compact", "MemberList", "Alarm", "Defragment"}


class _Calls(grpc.GenericRpcHandler):
    def __init__(self, channel):
        self.channel = channel
        self.refused = Counter()

    def service(self, details):
        async def relay(requests, context):
            if (name := details.method.rpartition("/")[2]) in ROOT_ONLY:
                self.refused[name] += 1
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
            call = self.channel.stream_stream(details.method)(requests)
            try:
                async for response in call:
                    yield response
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details())
            finally:
                call.cancel()

        return grpc.stream_stream_rpc_method_handler(relay)


async def _copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


@asynccontextmanager
async def strict_etcd(endpoint):
    """Like etcd, the proxy serves gRPC and plain HTTP on one port. Set `metrics` to False to close the latter."""
    target = endpoint.removeprefix("http://")
    connections = set()

    async def connected(reader, writer):
        connections.add(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(asyncio.CancelledError, EOFError, ConnectionError):
            first = await reader.readexactly(3)
            if first == b"PRI" or proxy.metrics:
                port = grpc_port if first == b"PRI" else int(target.rpartition(":")[2])
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
                far_writer.write(first)
                await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))

    async with grpc.aio.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]) as channel:
        server = grpc.aio.server(handlers=[calls := _Calls(channel)])
        grpc_port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        front = await asyncio.start_server(connected, "127.0.0.1", 0)
        address = f"127.0.0.1:{front.sockets[0].getsockname()[1]}"
        proxy = SimpleNamespace(endpoints=[address], refused=calls.refused, metrics=True)
        try:
            yield proxy
        finally:
            front.close()
            for task in connections:
                task.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
            await server.stop(None)
