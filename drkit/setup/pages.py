"""Health endpoints, guessed from the hosts of Ingresses and asked once."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import urllib3
from urllib3.exceptions import HTTPError

from drkit.cluster import fields
from drkit.setup.found import Page

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Object

_MOST = 50
"""A sample is enough in a cluster with one host name per tenant."""
_SIDE_BY_SIDE = 8
_SECONDS = 3.0
_HEALTHY = range(200, 400)


def urls(ingresses: Iterable[Object]) -> tuple[str, ...]:
    """Return a sorted URL for each Ingress host, skipping wildcards and invalid names."""
    addresses = set()
    for ingress in ingresses:
        tls_hosts = {host for entry in fields.items(ingress, "spec", "tls") for host in fields.items(entry, "hosts")}
        for rule in fields.items(ingress, "spec", "rules"):
            host = fields.text(rule, "host")
            if host and all(part.replace("-", "").isalnum() and part.isascii() for part in host.split(".")):
                addresses.add(f"{'https' if host in tls_hosts else 'http'}://{host}/")
    return tuple(sorted(addresses))


def pages(ingresses: Iterable[Object]) -> tuple[Page, ...]:
    """Request the URL of each Ingress host once."""
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "pages") as pool:
        return tuple(pool.map(ask, urls(ingresses)[:_MOST]))


def ask(url: str) -> Page:
    """Request a URL once, without following redirects."""
    try:
        with urllib3.PoolManager(retries=False, timeout=urllib3.Timeout(total=_SECONDS)) as pool:
            status = pool.request("GET", url, redirect=False, preload_content=False).status
    except (HTTPError, OSError, ValueError) as error:
        return Page(url, answers=False, said=f"no response ({type(error).__name__})")
    return Page(url, answers=status in _HEALTHY, said=f"HTTP {status}")
