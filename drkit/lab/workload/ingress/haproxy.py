"""An ingress controller that generates HAProxy's configuration from Ingress objects.

It supports hosts, ``Prefix`` and ``Exact`` paths, Service ports by number or name, and TLS Secrets.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

Object = dict[str, Any]

CLASS = "ingress-stand-in"
CERTIFICATES = "/run/ingress-stand-in/certificates"
HEAD = """\
# drkit lab: a stand-in for an ingress controller; not Traefik
global
    log stdout format raw local0 notice
    maxconn 2048
defaults
    mode http
    log global
    option dontlognull
    option forwardfor
    timeout connect 3s
    timeout client 60s
    timeout server 30s
    timeout http-request 10s
"""


@dataclass(frozen=True)
class Route:
    """The backend address for a host and path."""

    host: str
    path: str
    exact: bool
    address: str


def routes(ingresses: Iterable[Object], services: Mapping[tuple[str, str], Object]) -> list[Route]:
    """Return the routes to existing Services, longest path first.

    Args:
        services: the Service objects by namespace and name.
    """
    result = []
    for ingress in ingresses:
        namespace = ingress["metadata"]["namespace"]
        for rule in ingress["spec"].get("rules", []):
            for path in rule.get("http", {}).get("paths", []):
                backend = path["backend"]["service"]
                service = services.get((namespace, backend["name"]))
                address = None if service is None else _address(service, backend["port"])
                if address is not None:
                    exact = path.get("pathType") == "Exact"
                    result.append(Route(rule.get("host", ""), path.get("path", "/"), exact, address))
    return sorted(result, key=lambda route: (-len(route.path), route.host, route.address))


def _address(service: Object, wanted: Object) -> str | None:
    spec = service["spec"]
    for port in spec["ports"]:
        if wanted.get("number") == port["port"] or wanted.get("name", "") == port.get("name"):
            return f"{spec['clusterIP']}:{port['port']}"
    return None


def certificates(ingresses: Iterable[Object]) -> list[tuple[str, str]]:
    """Return the namespace and name of each TLS Secret."""
    return sorted(
        {
            (ingress["metadata"]["namespace"], entry["secretName"])
            for ingress in ingresses
            for entry in ingress["spec"].get("tls", [])
            if "secretName" in entry
        }
    )


def configuration(found: Iterable[Route], *, tls: bool) -> str:
    """Return HAProxy's configuration. The first matching route wins."""
    frontend = ["frontend web", "    bind :80"]
    if tls:
        frontend.append(f"    bind :443 ssl crt {CERTIFICATES}/")
    backends = []
    for number, route in enumerate(found):
        matches = []
        if route.host:
            matches.append(f"{{ req.hdr(host),field(1,:),lower -m str {route.host.lower()} }}")
        if route.exact:
            matches.append(f"{{ path {route.path} }}")
        elif route.path != "/":
            matches.append(f"{{ path_beg {route.path} }}")
        condition = f" if {' '.join(matches)}" if matches else ""
        frontend.append(f"    use_backend route-{number}{condition}")
        backends += [f"backend route-{number}", f"    server service {route.address}"]
    default = ["    default_backend not-found"]
    not_found = ["backend not-found", "    http-request return status 404 content-type text/plain string not-found"]
    return HEAD + "\n".join([*frontend, *default, *backends, *not_found, ""])
