"""Stand-ins for what hetzner-k3s adds to a large cluster: local firewall, IP query server and autoscaler.

They keep what drkit relies on in vitobotta/hetzner-k3s: the paths, the script's constants, its commands ``setup`` and
``daemon`` and its rules (templates/firewall), the server's header and answer (ip-query-server/app.rb), and how the
autoscaler's cloud-init is packed (src/kubernetes/software/cluster_autoscaler.cr).
"""

from __future__ import annotations

import base64
import gzip
import json
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import yaml

POOL = "shop-burst"
_SCRIPT = """#!/bin/bash
set -euo pipefail
readonly HETZNER_TOKEN="@TOKEN@"
readonly HETZNER_IPS_URL="@URL@/ips"
readonly SSH_PORT="22"

fill() {
    ipset -exist create "$1" hash:net
    for network in $2; do ipset -exist add "$1" "$network"; done
}
update() {
    answer=$(curl -sf -m 10 -H "Hetzner-Token: $HETZNER_TOKEN" "$HETZNER_IPS_URL")
    fill nodes "$(tr -c '0-9.' ' ' <<<"$answer")"
    fill ssh "$(cat /etc/allowed-networks-ssh.conf)"
    fill api "$(cat /etc/allowed-networks-kubernetes-api.conf)"
}
update
if [ "$1" = daemon ]; then while sleep 2; do update; done; fi
iptables -w -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -w -A INPUT -i lo -j ACCEPT
iptables -w -A INPUT -p tcp --dport 30000:32767 -j ACCEPT
iptables -w -A INPUT -s 10.42.0.0/15 -j ACCEPT
iptables -w -A INPUT -m set --match-set nodes src -j ACCEPT
iptables -w -A INPUT -p tcp --dport 6443 -m set --match-set api src -j ACCEPT
iptables -w -A INPUT -p tcp --dport "$SSH_PORT" -m set --match-set ssh src -j ACCEPT
iptables -w -P INPUT DROP
"""
_UNIT = (
    "[Service]\nExecStart=/usr/local/bin/firewall.sh daemon\nRestart=always\n[Install]\nWantedBy=multi-user.target\n"
)


def firewall_files(url: str, token: str, ssh_from: str) -> dict[str, str]:
    """Return the local firewall's files. The API is open to one address that no test has."""
    return {
        "/usr/local/bin/firewall.sh": _SCRIPT.replace("@TOKEN@", token).replace("@URL@", url),
        "/etc/systemd/system/firewall.service": _UNIT,
        "/etc/allowed-networks-ssh.conf": f"{ssh_from}/32",
        "/etc/allowed-networks-kubernetes-api.conf": "203.0.113.7/32",
    }


@contextmanager
def ip_query_server(host: str, token: str, addresses: Callable[[], Iterable[str]]) -> Iterator[str]:
    """Serve the addresses to those who have the token, and yield the server's URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if (self.path, self.headers["Hetzner-Token"]) == ("/ips", token) else 401)
            self.end_headers()
            self.wfile.write(json.dumps(list(addresses())).encode())

        def log_message(self, *_: Any) -> None: ...

    with ThreadingHTTPServer((host, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://{host}:{server.server_port}"
        finally:
            server.shutdown()


def autoscaler_config(script: str) -> str:
    """Return the autoscaler's ``config.json`` for nodes that run the script at first boot."""
    packed = base64.b64encode(gzip.compress(script.encode())).decode()
    cloud_init = (
        f"#cloud-config\nwrite_files:\n- content: |\n    {packed}\n  path: /etc/init-0.sh\n  encoding: gzip+base64\n"
        "runcmd:\n- /etc/init-0.sh\n"
    )
    return json.dumps({"imagesForArch": {"amd64": "debian-13"}, "nodeConfigs": {POOL: {"cloudInit": cloud_init}}})


def first_boot_script(config: str) -> str:
    """Unpack the script from a ``config.json``, as the autoscaler and cloud-init do."""
    (file,) = yaml.safe_load(json.loads(config)["nodeConfigs"][POOL]["cloudInit"])["write_files"]
    return gzip.decompress(base64.b64decode(file["content"])).decode()


def autoscaler_objects(script: str, namespace: str = "kube-system") -> list[dict[str, Any]]:
    """Return the autoscaler's ConfigMap and Deployment. It has no pod: a test creates the nodes."""
    labels = {"app": "cluster-autoscaler"}
    container = {
        "name": "cluster-autoscaler",
        "image": "cluster-autoscaler",
        "command": ["./cluster-autoscaler", "--cloud-provider=hetzner", f"--nodes=0:100:CX23:NBG1:{POOL}"],
        "env": [{"name": "HCLOUD_CLUSTER_CONFIG_FILE", "value": "/etc/cluster-autoscaler/config.json"}],
    }
    volume = {"name": "cluster-config", "configMap": {"name": "cluster-autoscaler-config"}}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": [volume]}}

    return [
        {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"namespace": namespace, "name": "cluster-autoscaler-config"},
            "data": {"config.json": autoscaler_config(script)},
        },
        {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"namespace": namespace, "name": "cluster-autoscaler"},
            "spec": {"replicas": 0, "selector": {"matchLabels": labels}, "template": template},
        },
    ]
