"""The kernel names the user of a connection on either loopback address, by either way of asking."""

import os
import socket

import pytest

from infctl.adapters import peer_user


@pytest.mark.parametrize("find_user", [peer_user._ask_netlink, peer_user._search_proc])
@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_the_client_is_this_user(find_user, family, host):
    if family == socket.AF_INET6 and not socket.has_dualstack_ipv6():
        pytest.skip("needs IPv6")
    with (
        socket.create_server((host, 0), family=family) as server,
        socket.create_connection(server.getsockname()[:2]) as client,
    ):
        assert find_user(client.getsockname(), client.getpeername()) == os.geteuid()
