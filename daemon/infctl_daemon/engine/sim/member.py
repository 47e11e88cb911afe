"""The main process of a node without rank 0.

It binds its port once the local ranks have loaded, then returns 200 whatever their state. SIGTERM is only logged. If
the ranks are told to exit or are killed externally, it exits with code 0 (1 during loading). If they fail because rank
0 is gone, it dies by SIGKILL.
"""

import asyncio
import logging
import os
import signal

from aiohttp import web

from infctl_daemon.engine.sim.api.faults import Faults, parse
from infctl_daemon.engine.sim.api.listener import Listener, serve_admin
from infctl_daemon.engine.sim.tree import Tree

log = logging.getLogger("sim")


class Member:
    """Everything the main process of such a node holds."""

    def __init__(self, tree: Tree) -> None:
        self.tree = tree
        self.options = tree.options
        self.listener = Listener(self.options)
        self.faults = Faults({**tree.children, "main": os.getpid()}, self._log_unsent, self.listener.listen)
        self._living = set(tree.children)
        self._loaded = False
        self.code = 0
        self._done = asyncio.Event()

    def _log_unsent(self, message: object) -> None:
        log.warning("rank 0 is on another node and is not told: %s", message)

    async def run(self) -> None:
        """Until all ranks of this node have left; a crash never returns."""
        loop = asyncio.get_running_loop()
        self.tree.watch(self._on_child_exit)
        loop.add_signal_handler(signal.SIGQUIT, self._crash, "SIGQUIT")
        await serve_admin(self.faults.admin_app(), self.options.admin_port)
        serving = loop.create_task(self._serve())
        await self._done.wait()
        serving.cancel()
        self.tree.tidy()

    async def _serve(self) -> None:
        self._loaded = await self.tree.wait_loaded()
        if not self._loaded:
            return
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._terminate)
        try:
            await self.listener.start(_app())
        except OSError as error:  # a port that is taken ends nothing here, as in SGLang
            log.error("Dummy health check server failed to start: %s", error)
        else:
            log.info("Dummy health check server started in background at %s:%d", self.options.host, self.options.port)
        for text in self.options.faults:
            self.faults.request(parse(text))

    def _terminate(self) -> None:
        rank = self.options.node_rank
        log.warning("SIGTERM received on node_rank %d; waiting for rank 0 to stop the schedulers", rank)

    def _on_child_exit(self, name: str, code: int) -> None:
        log.error("Scheduler %s terminated with %d", name, code)
        self._living.discard(name)
        delay = self.options.crash_delay
        if code > 0:
            asyncio.get_running_loop().call_later(delay, self._crash, f"subprocess {name} has failed")
        elif not self._loaded:
            self.code = 1
            self._done.set()
        elif not self._living:
            asyncio.get_running_loop().call_later(delay if code else 0.0, self._done.set)

    def _crash(self, reason: str) -> None:
        self.tree.crash(reason, freeze=False)  # the diagnostics are the business of rank 0's node


def _app() -> web.Application:
    async def ok(_: web.Request) -> web.Response:
        return web.Response()

    async def not_found(_: web.Request) -> web.Response:
        return web.json_response({"detail": "Not Found"}, status=404)

    app = web.Application()
    for path in ("/ping", "/health", "/health_generate"):
        app.router.add_get(path, ok)
    app.router.add_route("*", "/{path:.*}", not_found)
    return app


async def follow(tree: Tree) -> None:
    member = Member(tree)
    await member.run()
    tree.kill_children()
    raise SystemExit(member.code)
