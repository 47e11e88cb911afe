"""systemd starts a host's daemons once its agent is ready."""

import os
import socket

from infctl.client.hosts import agent


async def test_agent_is_ready_even_if_it_cannot_update_its_settings(monkeypatch):
    name = f"infctl-test-notify-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    monkeypatch.setattr(agent, "BOOT_WAIT_SECONDS", 0.0)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        await agent.Agent(lambda _: None)._let_daemons_start()
        assert b"READY=1" in systemd.recv(100, socket.MSG_DONTWAIT).splitlines()
    assert "NOTIFY_SOCKET" not in os.environ
