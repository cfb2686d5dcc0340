"""The copy of a namespace under a real policy controller. Its pod sends a packet as the first thing that it does."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_network
from string import Template
from typing import Any

import pytest

from tests.support.lab import lab_commands
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.site import PASSPHRASE, Site

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

APPLICATION = Template("""
apiVersion: v1
kind: Namespace
metadata: {name: mailer}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: open, namespace: mailer}
spec: {podSelector: {}, policyTypes: [Egress], egress: [{}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mailer, namespace: mailer}
spec:
  selector: {matchLabels: {app: mailer}}
  template:
    metadata: {labels: {app: mailer}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: mailer
          image: "$image"
          env: [{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}]
          command: [bash, -c, "printf $$NAME >/dev/udp/$host/$port; touch /tmp/sent; exec sleep infinity"]
          readinessProbe: {exec: {command: [cat, /tmp/sent]}, periodSeconds: 2, timeoutSeconds: 20}
""")


@pytest.fixture
def mailer_lab(workload: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the shared lab, and remove the application and its copies afterwards."""
    yield workload

    namespaces = ("mailer", "mailer-closed", "mailer-open")
    lab_commands.kubectl(workload, "delete", "namespace", *namespaces, "--ignore-not-found")


def test_not_even_the_first_packet_leaves_a_copy(mailer_lab: dict[str, Any], site: Site) -> None:
    server = mailer_lab["nodes"][0]

    def kubectl(command: str, stdin: str = "") -> str:
        argv = ["docker", "exec", "-i", server["container"], "k3s", "kubectl", *command.split()]
        return subprocess.check_output(argv, input=stdin, text=True)

    def copy_to(namespace: str) -> None:
        result = site.run("restore", "--to=here", "--only=manifests/mailer", f"--namespace=mailer={namespace}")
        assert "differs from the backup" not in result.out + result.err
        kubectl(f"-n {namespace} rollout status --timeout=180s deployment")

    with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as listener:
        gateway = ip_network(f"{server['address']}/24", strict=False)[1]
        listener.bind((str(gateway), 0))
        host, port = listener.getsockname()

        image = kubectl("-n docfast get deployment/docfast -o jsonpath={..image}").split()[0]
        kubectl("create -f -", APPLICATION.substitute(image=image, host=host, port=port))
        back_up_objects(site, mailer_lab)

        copy_to("mailer-closed")

        assert set(received(listener)) == {"mailer"}

    assert kubectl("-n mailer-closed exec deployment/mailer -- getent hosts kubernetes.default.svc")
    assert "isolation-test" not in kubectl("get pods,networkpolicies --all-namespaces")

    kubectl("create -f -", APPLICATION.substitute(image=image, host=host, port=port).replace("mailer", "mailer-open"))
    refused = site.run("restore", "--to=here", "--only=manifests/mailer", "--namespace=mailer=mailer-open", expect=None)
    assert "mailer-open/open could open the clone" in refused.err


def back_up_objects(site: Site, lab: dict[str, Any]) -> None:
    ssh = {"user": "root", "key": lab["ssh"]["key"], "known_hosts": lab["ssh"]["known_hosts"]}
    config = {
        "cluster": {"name": "k3s", "kubeconfig": lab["kubeconfig"], "ssh": ssh},
        "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "PASSPHRASE"}}},
    }

    site.config.write_text(json.dumps(config))
    site.environment["PASSPHRASE"] = PASSPHRASE
    site.run("backup", "manifests")


def received(listener: socket.socket) -> Iterator[str]:
    with suppress(BlockingIOError):
        while True:
            yield listener.recv(100).decode()
