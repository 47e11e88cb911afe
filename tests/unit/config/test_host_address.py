"""Validation and formatting of the address at which other hosts reach a host's engines."""

import pytest

from infctl.config.host_address import host_address, in_url, within_reach
from infctl_daemon.proc import ports


@pytest.mark.parametrize(("text", "shortest"), [("10.0.0.7", "10.0.0.7"), ("fd00:0:0::1", "fd00::1")])
def test_an_address_is_kept_in_its_shortest_form(text: str, shortest: str) -> None:
    assert host_address(text) == shortest


@pytest.mark.parametrize("text", ["0.0.0.0", "::", "224.0.0.1", "gpu-01", "", "10.0.0.1:80", "10.0.0"])
def test_unreachable_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"IP address|cannot reach"):
        host_address(text)


def test_an_ipv6_address_has_brackets_in_a_url() -> None:
    assert (in_url("fd00::1"), in_url("10.0.0.7")) == ("[fd00::1]", "10.0.0.7")


def test_only_addresses_of_this_host_are_ours() -> None:
    assert ports.is_local_address("127.0.0.1")
    assert not ports.is_local_address("192.0.2.1")  # TEST-NET-1: nobody's


def test_port_reservation_is_exclusive() -> None:
    first = ports.PortReservations()
    second = ports.PortReservations()
    port = ports.choose("seed", (), take=first.take)
    assert first.take(port) and not second.take(port)
    assert ports.choose("seed", (), take=second.take) not in (0, port)
    first.release(port)
    assert second.take(port)
    first.close()
    second.close()


@pytest.mark.parametrize(
    ("url", "at", "reached"),
    [
        ("http://127.0.0.1:1", "boot/1", True),
        ("http://127.0.0.1:1", "boot/2", False),
        ("http://127.0.0.1:1", "", False),
        ("http://10.0.0.1:1", "boot/2", True),
        ("http://[broken", "boot/1", False),
    ],
)
def test_loopback_needs_same_network_namespace(url: str, at: str, reached: bool) -> None:
    assert within_reach(url, at, "boot/1") is reached
    assert not within_reach("http://127.0.0.1:1", "", "")
