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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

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

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_CONFIG = Path("/run/ingress-stand-in/haproxy.cfg")
_POLL_SECONDS = 2.0
_API_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, kw_only=True)
class HaproxyRoute:
    """The backend address for a host and path."""

    host: str
    path: str
    exact: bool
    address: str


def build_routes(ingresses: Iterable[Object], services: Mapping[tuple[str, str], Object]) -> list[HaproxyRoute]:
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
                address = None if service is None else _service_address(service, backend["port"])
                if address is not None:
                    exact = path.get("pathType") == "Exact"
                    result.append(
                        HaproxyRoute(
                            host=rule.get("host", ""), path=path.get("path", "/"), exact=exact, address=address
                        )
                    )
    return sorted(result, key=lambda route: (-len(route.path), route.host, route.address))


def _service_address(service: Object, backend_port: Object) -> str | None:
    spec = service["spec"]
    for port in spec["ports"]:
        if backend_port.get("number") == port["port"] or backend_port.get("name", "") == port.get("name"):
            return f"{spec['clusterIP']}:{port['port']}"
    return None


def tls_secrets(ingresses: Iterable[Object]) -> list[tuple[str, str]]:
    """Return the namespace and name of each TLS Secret."""
    return sorted(
        {
            (ingress["metadata"]["namespace"], entry["secretName"])
            for ingress in ingresses
            for entry in ingress["spec"].get("tls", [])
            if "secretName" in entry
        }
    )


def render_config(ordered_routes: Iterable[HaproxyRoute], *, tls: bool) -> str:
    """Return HAProxy's configuration. The first matching route wins."""
    frontend = ["frontend web", "    bind :80"]
    if tls:
        frontend.append(f"    bind :443 ssl crt {CERTIFICATES}/")
    backends = []
    for number, route in enumerate(ordered_routes):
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
    return CONFIG_HEADER + "\n".join([*frontend, *default, *backends, *not_found, ""])


def log(text: str) -> None:
    """Write a line to the pod's log."""
    print(f"ingress-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log


class IngressApiClient:
    """A read-only API client that uses the pod's service account."""

    def __init__(self) -> None:
        self._context = ssl.create_default_context(cafile=str(_ACCOUNT / "ca.crt"))
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        port = os.environ["KUBERNETES_SERVICE_PORT"]
        self._base = f"https://{host}:{port}"

    def get(self, path: str) -> dict[str, Any]:
        """Return the object at ``path``, or raise ``OSError``."""
        token = (_ACCOUNT / "token").read_text().strip()
        request = urllib.request.Request(self._base + path, headers={"Authorization": f"Bearer {token}"})  # noqa: S310
        with urllib.request.urlopen(request, timeout=_API_TIMEOUT_SECONDS, context=self._context) as response:  # noqa: S310
            document: dict[str, Any] = json.load(response)
        return document


def desired_files(cluster: IngressApiClient) -> tuple[str, dict[str, str]]:
    """Return HAProxy's configuration, and the certificates by file name."""
    ingresses = [
        ingress
        for ingress in cluster.get("/apis/networking.k8s.io/v1/ingresses")["items"]
        if ingress["spec"].get("ingressClassName", INGRESS_CLASS) == INGRESS_CLASS
    ]
    services = {
        (service["metadata"]["namespace"], service["metadata"]["name"]): service
        for service in cluster.get("/api/v1/services")["items"]
    }
    files = {}
    for namespace, name in tls_secrets(ingresses):
        try:
            data = cluster.get(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
        except urllib.error.HTTPError:
            continue
        parts = (base64.b64decode(data[key]).decode() for key in ("tls.crt", "tls.key"))
        files[f"{namespace}-{name}.pem"] = "".join(parts)
    return render_config(build_routes(ingresses, services), tls=bool(files)), files


def write_files(text: str, files: dict[str, str]) -> None:
    """Write HAProxy's configuration and certificates, and delete unused certificates."""
    directory = Path(CERTIFICATES)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for old in directory.iterdir():
        if old.name not in files:
            old.unlink()
    for name, content in files.items():
        (directory / name).write_text(content)
    _CONFIG.write_text(text)


def main() -> None:
    """Run HAProxy, and reload it whenever the configuration changes."""
    log("drkit's stand-in for an ingress controller: HAProxy, and not Traefik")
    cluster = IngressApiClient()
    haproxy: subprocess.Popen[bytes] | None = None
    current: tuple[str, dict[str, str]] | None = None
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    while haproxy is None or haproxy.poll() is None:
        try:
            desired = desired_files(cluster)
        except OSError as error:
            # Keep serving the current configuration.
            log(f"API request failed: {error}")
        else:
            if desired != current:
                write_files(*desired)
                current = desired
                if haproxy is None:
                    haproxy = subprocess.Popen(["haproxy", "-W", "-db", "-f", str(_CONFIG)])
                else:
                    haproxy.send_signal(signal.SIGUSR2)
                log("loaded a new configuration")
        time.sleep(_POLL_SECONDS)
    sys.exit("HAProxy has exited")


if __name__ == "__main__":
    main()
