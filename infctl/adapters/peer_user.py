"""Asks the kernel which user has opened a TCP connection on loopback."""

import asyncio
import os
import socket
import struct

Address = tuple[str, int]

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST = 1
_ANY = 0xFFFFFFFF  # state or cookie
_HEADER = struct.Struct("=IHH8x")
_REPLY = struct.Struct("=4xH14x4s56xII")  # type, both ports, uid and inode of an inet_diag_msg


def is_from_owner(transport: asyncio.BaseTransport | None) -> bool:
    """Check that the client is this process's user or root. One that has already closed its socket has no user."""
    if transport is None:
        return False
    client = transport.get_extra_info("peername")
    server = transport.get_extra_info("sockname")
    if not client or not server:
        return False
    for find_user in (_ask_netlink, _search_proc):  # a sandbox may lack the first, and the second is slow
        try:
            return find_user(client, server) in (0, os.geteuid())
        except OSError, struct.error:
            continue
    return False


def _family_of(address: Address) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address[0] else socket.AF_INET


def _ask_netlink(client: Address, server: Address) -> int | None:
    ports = struct.pack("!HH", client[1], server[1])
    family = _family_of(client)
    hosts = (socket.inet_pton(family, client[0]), socket.inet_pton(family, server[0]))
    request = struct.pack("=BB2xI4s16s16s4xII", family, socket.IPPROTO_TCP, _ANY, ports, *hosts, _ANY, _ANY)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST) + request)
        kind, found_ports, uid, inode = _REPLY.unpack_from(kernel.recv(4096))
    if kind != _SOCK_DIAG_BY_FAMILY:
        raise OSError("sock_diag does not know the socket")
    return uid if inode and found_ports == ports else None  # without a match, it returns a listener on that port


def _spell_as_proc(address: Address) -> str:
    words = struct.iter_unpack("=I", socket.inet_pton(_family_of(address), address[0]))
    return "".join(f"{word:08X}" for (word,) in words) + f":{address[1]:04X}"


def _search_proc(client: Address, server: Address) -> int | None:
    ends = [_spell_as_proc(client), _spell_as_proc(server)]
    with open("/proc/net/tcp6" if _family_of(client) == socket.AF_INET6 else "/proc/net/tcp") as table:
        for fields in map(str.split, table):
            if fields[1:3] == ends and fields[9] != "0":
                return int(fields[7])
    return None
