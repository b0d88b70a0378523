"""The address helpers of `monarch.tools.network`."""

from __future__ import annotations

import contextlib
import enum
import ipaddress
import socket

__all__ = ["AddrType", "get_ipaddr", "get_sockaddr"]


class AddrType(enum.Enum):
    Default = enum.auto()
    IPv4 = enum.auto()
    IPv6 = enum.auto()


_FAMILIES = {
    AddrType.Default: (socket.AF_INET6, socket.AF_INET),
    AddrType.IPv4: (socket.AF_INET,),
    AddrType.IPv6: (socket.AF_INET6,),
}


def get_ipaddr(hostname: str, port: int, addr_type: AddrType = AddrType.Default) -> str:
    """Returns a host's address, of IPv6 if possible, but never a link-local address."""
    for family in _FAMILIES[addr_type]:
        with contextlib.suppress(socket.gaierror):
            for *_, address in socket.getaddrinfo(hostname, port, family, socket.SOCK_STREAM):
                if not ipaddress.ip_address(address[0]).is_link_local:
                    return str(address[0])
    raise RuntimeError(f"the host {hostname!r} has no address of the type {addr_type.name}")


def get_sockaddr(hostname: str, port: int) -> str:
    address = get_ipaddr(hostname, port)
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
