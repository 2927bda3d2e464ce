"""The proxy and certificate settings with which a client reaches a model's endpoint.

Sites export `http_proxy` so that nodes can reach the internet, but their proxies rarely reach the
nodes, and `no_proxy` seldom lists them all.
"""

import ipaddress
import os
import socket
import ssl
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

import httpx2

CONNECT_TIMEOUT_S = 3.0
HTTP_PORT = 80


@dataclass(frozen=True, slots=True, kw_only=True)
class EndpointAccess:
    """The arguments of an httpx client for one endpoint."""

    trust_env: bool
    """Whether the proxy variables apply."""
    verify: ssl.SSLContext


def endpoint_access(url: str) -> EndpointAccess:
    """Choose how to reach `url`. Raises `ValueError` if it needs certificates that are missing."""
    return EndpointAccess(trust_env=not bypasses_proxy(url), verify=_certificates(url))


def bypasses_proxy(url: str) -> bool:
    """Return whether `url` is on this machine, or is a plain HTTP server that needs no proxy."""
    if not urllib.request.getproxies().keys() & {"http", "https", "all"}:
        return False
    try:
        parts = urlsplit(url)
        port = parts.port or HTTP_PORT
    except ValueError:  # The client reports a malformed URL.
        return False
    host = parts.hostname or ""
    return _is_this_machine(host) or (parts.scheme == "http" and _is_reachable(host, port))


def proxy_exemption(url: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which another program also bypasses the proxy for `url`."""
    listed = environment.get("no_proxy") or environment.get("NO_PROXY")
    if listed == "*" or not bypasses_proxy(url):
        return {}
    hosts = ",".join(filter(None, [listed, urlsplit(url).hostname]))
    return {"no_proxy": hosts, "NO_PROXY": hosts}


def _is_this_machine(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def _is_reachable(host: str, port: int) -> bool:
    """Return whether a host accepts connections, or is private and has yet to start its server."""
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        socket.create_connection((host, port), CONNECT_TIMEOUT_S).close()
    except ConnectionRefusedError:  # A firewall may answer like this for any public address.
        return all(ipaddress.ip_address(entry[4][0]).is_private for entry in addresses)
    except OSError, UnicodeError:
        return False
    return True


def _certificates(url: str) -> ssl.SSLContext:
    """Load the trusted certificates. A container often inherits a path that only its host has."""
    try:
        return httpx2.create_ssl_context()
    except OSError as error:
        if url.lower().startswith("http://"):
            return httpx2.create_ssl_context(trust_env=False)
        raise ValueError(
            f"SSL_CERT_FILE: found {os.environ.get('SSL_CERT_FILE')!r}, from which no certificates "
            f"can be read ({error.strerror}). Unset it, or set it to a file on this machine."
        ) from None
