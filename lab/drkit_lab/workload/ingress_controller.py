"""An ingress controller that generates HAProxy's configuration from Ingress objects.

It supports hosts, ``Prefix`` and ``Exact`` paths, Service ports by number or name, and TLS Secrets. This file runs on
its own in the lab's pods, so it must not import drkit.
"""

from __future__ import annotations

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

Object = dict[str, Any]

INGRESS_CLASS = "ingress-stand-in"
CERTIFICATES = "/run/ingress-stand-in/certificates"
CONFIG_HEADER = """\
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

_SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_CONFIG = Path("/run/ingress-stand-in/haproxy.cfg")
_POLL_SECONDS = 2.0
_API_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, kw_only=True)
class HaproxyRoute:
    """The backend address for a host and path."""

    host: str
    """Empty for any host."""
    path: str
    exact: bool
    """Whether ``path`` is the whole path of a request, and not only its start."""
    address: str
    """The Service's cluster IP and port, such as ``10.43.0.9:80``."""


class HaproxyFiles(NamedTuple):
    """HAProxy's configuration, and each certificate with its key as PEM, by file name."""

    config: str
    certificates: dict[str, str]


class IngressApiClient:
    """A read-only API client that uses the pod's service account."""

    def __init__(self) -> None:
        self._context = ssl.create_default_context(cafile=str(_SERVICE_ACCOUNT / "ca.crt"))

        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = os.environ["KUBERNETES_SERVICE_PORT"]
        self._base = f"https://{host}:{port}"

    def get(self, path: str) -> Object:
        """Return the object at ``path``, or raise ``OSError``."""
        # The kubelet renews the token, so it is read for each request.
        token = (_SERVICE_ACCOUNT / "token").read_text().strip()
        request = urllib.request.Request(self._base + path, headers={"Authorization": f"Bearer {token}"})  # noqa: S310

        with urllib.request.urlopen(request, timeout=_API_TIMEOUT_SECONDS, context=self._context) as response:  # noqa: S310
            document: Object = json.load(response)

        return document


def main() -> None:
    """Run HAProxy, and reload it whenever the configuration changes."""
    log("drkit's stand-in for an ingress controller: HAProxy, and not Traefik")
    cluster = IngressApiClient()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))

    haproxy: subprocess.Popen[bytes] | None = None
    current: HaproxyFiles | None = None

    while haproxy is None or haproxy.poll() is None:
        try:
            desired = desired_files(cluster)
        except OSError as error:
            # Keep serving the current configuration.
            log(f"API request failed: {error}")
        else:
            if desired != current:
                write_files(desired)
                current = desired
                haproxy = _start_or_reload(haproxy)
                log("loaded a new configuration")

        time.sleep(_POLL_SECONDS)

    sys.exit("HAProxy has exited")


def _start_or_reload(haproxy: subprocess.Popen[bytes] | None) -> subprocess.Popen[bytes]:
    """Return HAProxy's process. It stays in the foreground (``-db``), as a master that reloads on SIGUSR2 (``-W``)."""
    if haproxy is None:
        return subprocess.Popen(["haproxy", "-W", "-db", "-f", str(_CONFIG)])

    haproxy.send_signal(signal.SIGUSR2)
    return haproxy


def desired_files(cluster: IngressApiClient) -> HaproxyFiles:
    """Return the files for the Ingress objects that have this controller's class, or no class."""
    ingresses = [
        ingress
        for ingress in cluster.get("/apis/networking.k8s.io/v1/ingresses")["items"]
        if ingress["spec"].get("ingressClassName", INGRESS_CLASS) == INGRESS_CLASS
    ]
    services = {
        (service["metadata"]["namespace"], service["metadata"]["name"]): service
        for service in cluster.get("/api/v1/services")["items"]
    }
    certificates = _read_certificates(cluster, ingresses)

    routes = build_routes(ingresses, services)
    return HaproxyFiles(config=render_config(routes, tls=bool(certificates)), certificates=certificates)


def _read_certificates(cluster: IngressApiClient, ingresses: Iterable[Object]) -> dict[str, str]:
    certificates = {}
    for namespace, name in tls_secrets(ingresses):
        try:
            data = cluster.get(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
        except urllib.error.HTTPError:
            # A Secret can be created after its Ingress. The next poll tries again.
            continue

        certificate = base64.b64decode(data["tls.crt"]).decode()
        key = base64.b64decode(data["tls.key"]).decode()
        certificates[f"{namespace}-{name}.pem"] = certificate + key

    return certificates


def tls_secrets(ingresses: Iterable[Object]) -> list[tuple[str, str]]:
    """Return the namespace and name of each TLS Secret, sorted and without repetitions."""
    secrets: set[tuple[str, str]] = set()
    for ingress in ingresses:
        for entry in ingress["spec"].get("tls", []):
            if "secretName" in entry:
                secrets.add((ingress["metadata"]["namespace"], entry["secretName"]))

    return sorted(secrets)


def build_routes(ingresses: Iterable[Object], services: Mapping[tuple[str, str], Object]) -> list[HaproxyRoute]:
    """Return the routes to existing Services, longest path first.

    Args:
        services: the Service objects by namespace and name.
    """
    routes: list[HaproxyRoute] = []
    for ingress in ingresses:
        namespace = ingress["metadata"]["namespace"]
        for rule in ingress["spec"].get("rules", []):
            routes.extend(_rule_routes(rule, namespace, services))

    return sorted(routes, key=lambda route: (-len(route.path), route.host, route.address))


def _rule_routes(rule: Object, namespace: str, services: Mapping[tuple[str, str], Object]) -> Iterator[HaproxyRoute]:
    for path in rule.get("http", {}).get("paths", []):
        backend = path["backend"]["service"]
        service = services.get((namespace, backend["name"]))
        if service is None:
            continue

        address = _service_address(service, backend["port"])
        if address is None:
            continue

        yield HaproxyRoute(
            host=rule.get("host", ""),
            path=path.get("path", "/"),
            exact=path.get("pathType") == "Exact",
            address=address,
        )


def _service_address(service: Object, backend_port: Object) -> str | None:
    """Return ``<cluster IP>:<port>``, or None if the Service does not have the port."""
    spec = service["spec"]
    for port in spec["ports"]:
        matches_number = backend_port.get("number") == port["port"]
        # The defaults differ, so that two ports without a name do not match.
        matches_name = backend_port.get("name", "") == port.get("name")
        if matches_number or matches_name:
            return f"{spec['clusterIP']}:{port['port']}"

    return None


def render_config(ordered_routes: Iterable[HaproxyRoute], *, tls: bool) -> str:
    """Return HAProxy's configuration. The first matching route wins."""
    frontend = ["frontend web", "    bind :80"]
    if tls:
        frontend.append(f"    bind :443 ssl crt {CERTIFICATES}/")

    backends = []
    for number, route in enumerate(ordered_routes):
        frontend.append(f"    use_backend route-{number}{_route_condition(route)}")
        backends += [f"backend route-{number}", f"    server service {route.address}"]

    frontend.append("    default_backend not-found")
    backends += ["backend not-found", "    http-request return status 404 content-type text/plain string not-found"]

    return CONFIG_HEADER + "\n".join([*frontend, *backends]) + "\n"


def _route_condition(route: HaproxyRoute) -> str:
    """Return the ``if`` clause of ``use_backend`` with a leading space. It is empty if every request matches."""
    conditions = []
    if route.host:
        # The Host header is compared without its port, and in lower case.
        conditions.append(f"{{ req.hdr(host),field(1,:),lower -m str {route.host.lower()} }}")

    if route.exact:
        conditions.append(f"{{ path {route.path} }}")
    elif route.path != "/":
        conditions.append(f"{{ path_beg {route.path} }}")

    if not conditions:
        return ""
    return f" if {' '.join(conditions)}"


def write_files(files: HaproxyFiles) -> None:
    """Write HAProxy's configuration and certificates, and delete unused certificates."""
    directory = Path(CERTIFICATES)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    for existing in directory.iterdir():
        if existing.name not in files.certificates:
            existing.unlink()

    for name, pem in files.certificates.items():
        (directory / name).write_text(pem)

    _CONFIG.write_text(files.config)


def log(text: str) -> None:
    """Write a line to the pod's log."""
    print(f"ingress-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log


if __name__ == "__main__":
    main()
