"""An ingress controller that generates HAProxy's configuration from Ingress objects.

It supports hosts, ``Prefix`` and ``Exact`` paths, Service ports by number or name, and TLS Secrets.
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
from pathlib import Path
from typing import Any

from .haproxy import CERTIFICATES, CLASS, certificates, configuration, routes

_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_CONFIG = Path("/run/ingress-stand-in/haproxy.cfg")
_LOOK_SECONDS = 2.0
_ANSWER_SECONDS = 10.0


def say(text: str) -> None:
    """Write a line to the pod's log."""
    print(f"ingress-stand-in: {text}", file=sys.stderr, flush=True)  # noqa: T201 - a pod's log


class Cluster:
    """A read-only API client that uses the pod's service account."""

    def __init__(self) -> None:
        self._context = ssl.create_default_context(cafile=str(_ACCOUNT / "ca.crt"))
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        self._base = f"https://{host}:{port}"

    def get(self, path: str) -> dict[str, Any]:
        """Return the object at ``path``, or raise ``OSError``."""
        token = (_ACCOUNT / "token").read_text().strip()
        request = urllib.request.Request(self._base + path, headers={"Authorization": f"Bearer {token}"})  # noqa: S310
        with urllib.request.urlopen(request, timeout=_ANSWER_SECONDS, context=self._context) as response:  # noqa: S310
            document: dict[str, Any] = json.load(response)
        return document


def wanted(cluster: Cluster) -> tuple[str, dict[str, str]]:
    """Return HAProxy's configuration, and the certificates by file name."""
    ingresses = [
        ingress
        for ingress in cluster.get("/apis/networking.k8s.io/v1/ingresses")["items"]
        if ingress["spec"].get("ingressClassName", CLASS) == CLASS
    ]
    services = {
        (service["metadata"]["namespace"], service["metadata"]["name"]): service
        for service in cluster.get("/api/v1/services")["items"]
    }
    files = {}
    for namespace, name in certificates(ingresses):
        try:
            data = cluster.get(f"/api/v1/namespaces/{namespace}/secrets/{name}")["data"]
        except urllib.error.HTTPError:
            continue
        parts = (base64.b64decode(data[key]).decode() for key in ("tls.crt", "tls.key"))
        files[f"{namespace}-{name}.pem"] = "".join(parts)
    return configuration(routes(ingresses, services), tls=bool(files)), files


def write(text: str, files: dict[str, str]) -> None:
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
    say("drkit's stand-in for an ingress controller: HAProxy, and not Traefik")
    cluster = Cluster()
    haproxy: subprocess.Popen[bytes] | None = None
    current: tuple[str, dict[str, str]] | None = None
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    while haproxy is None or haproxy.poll() is None:
        try:
            desired = wanted(cluster)
        except OSError as error:
            # Keep serving the current configuration.
            say(f"API request failed: {error}")
        else:
            if desired != current:
                write(*desired)
                current = desired
                if haproxy is None:
                    haproxy = subprocess.Popen(["haproxy", "-W", "-db", "-f", str(_CONFIG)])
                else:
                    haproxy.send_signal(signal.SIGUSR2)
                say("loaded a new configuration")
        time.sleep(_LOOK_SECONDS)
    sys.exit("HAProxy has exited")


if __name__ == "__main__":
    main()
