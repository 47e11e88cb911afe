"""Runs a command's coroutine. SIGTERM and Ctrl-C cancel it, so its cleanup code runs."""

import asyncio
import logging
import signal
from collections.abc import Coroutine
from typing import Any

import typer


def run_async[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the coroutine's result. SIGINT raises KeyboardInterrupt (130); SIGTERM and SIGHUP exit with 143."""
    terminated = False
    # Commands report an etcd outage once themselves; the adapter would log it for every watch.
    logging.getLogger("infctl.adapters.etcd.watch").setLevel(logging.ERROR)

    async def run_until_signal() -> T:
        nonlocal terminated
        task = asyncio.current_task()
        assert task is not None

        def on_term() -> None:
            nonlocal terminated
            terminated = True
            task.cancel()

        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                loop.add_signal_handler(number, on_term)
        return await work

    try:
        return asyncio.run(run_until_signal())
    except asyncio.CancelledError:
        if terminated:
            raise typer.Exit(143) from None
        raise
