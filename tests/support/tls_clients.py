"""A program that starts as drkit does, connects with each of drkit's TLS clients, and prints their errors as JSON.

Its arguments are the server's ``HOST:PORT``, and the file of the authority that a kubeconfig names.
"""
# ruff: noqa: PLC0415 - as in drkit, the HTTP libraries are imported after the start

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from pathlib import Path

from drkit.cli.main import main
from drkit.common.errors import DrkitError


def create_clients(address: str, pinned: bytes) -> dict[str, Callable[[], object]]:
    from prometheus_client import CollectorRegistry, push_to_gateway

    from drkit.availability.drill.probes.client import create_tls_context
    from drkit.cluster import health_urls
    from drkit.cluster.kube.client import connect
    from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials
    from drkit.common import process
    from drkit.common.progress import PlainReporter
    from drkit.config.copy_section import CopyConfig
    from drkit.service.monitor.alerts import Notification
    from drkit.service.monitor.channels import AppriseServices, PingClient
    from drkit.sources.k3s.network import tailscale
    from drkit.target.providers.hetzner.cloud_api import HetznerApi
    from drkit.vault.copies.bucket import LockedBucket

    url = f"https://{address}"
    host, port = address.split(":")
    copy = CopyConfig.model_validate(
        {"url": f"{url}/bucket", "access_key": {"env": "KEY"}, "secret_key": {"env": "KEY"}}
    )
    tailscale.API_URL = f"{url}/tailscale"

    def probe() -> None:
        with create_tls_context().wrap_socket(socket.socket(), server_hostname=host) as connection:
            connection.connect((host, int(port)))
            connection.sendall(b"GET /probe HTTP/1.0\r\n\r\n")
            connection.recv(1)

    return {
        "bucket": lambda: LockedBucket("offsite", copy).versions(""),
        "hetzner": lambda: HetznerApi("token", url, PlainReporter()).client.request("GET", "/hetzner"),
        "apprise": lambda: AppriseServices([f"jsons://{address}/apprise"]).send(
            Notification(kind="failure", title="a", body="b")
        ),
        "ping": lambda: PingClient().ping(f"{url}/ping", "success"),
        "tailscale": lambda: tailscale._request_access_token("secret"),
        "health": lambda: health_urls._fetch_status(f"{url}/health", host),
        "metrics": lambda: push_to_gateway(url, "drkit", CollectorRegistry()),
        "probe": probe,
        "child": lambda: process.run(["curl", "-sS", f"{url}/child"], deadline=60).stderr,
        "kubernetes": lambda: connect(ApiAccess(url, pinned, "", KubeCredentials(token="token"))).get("/kubernetes"),
    }


def describe_outcome(client: Callable[[], object]) -> str:
    try:
        return str(client())
    except DrkitError as error:
        return error.message_with_hint
    except Exception as error:  # noqa: BLE001 - each library has its own
        return str(error)


if __name__ == "__main__":
    _program, server, authority = sys.argv
    sys.argv = ["drkit", "--version"]
    with suppress(SystemExit), redirect_stdout(sys.stderr):
        main()

    clients = create_clients(server, Path(authority).read_bytes())
    sys.stdout.write(json.dumps({name: describe_outcome(client) for name, client in clients.items()}))
