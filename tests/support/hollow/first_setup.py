"""A cluster for which a user runs ``drkit init``."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.common.config_location import find_config
from tests.support.hollow.admin import Machine
from tests.support.http_sink import sink
from tests.support.lab.planes import Plane, plane
from tests.support.recovery_key import take_recovery_key

INIT = ("init", "--vault", "backups", "--offsite", "--external-schedule", "--ssh-key", "key")


def store_recovery_key() -> Path:
    return take_recovery_key(find_config(None).parent, Path())


def add_claim(cluster: Plane, name: str, path: Path, **spec: str) -> None:
    size = {"storage": "1Gi"}
    access = {"accessModes": ["ReadWriteOnce"], **spec}
    volume = {"capacity": size, "hostPath": {"path": str(path)}, "claimRef": {"namespace": "default", "name": name}}
    claim = {"resources": {"requests": size}, "volumeName": name}
    cluster.api.create("/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": access | volume})
    cluster.api.create(
        "/api/v1/namespaces/default/persistentvolumeclaims", {"metadata": {"name": name}, "spec": access | claim}
    )


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Plane]:
    machine = Machine(tmp_path / "unused", "", monkeypatch)
    machine.use_home(tmp_path)
    machine.use_directory_node()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key"], check=True)

    with plane() as running, sink() as receiver:
        metadata = {"name": "k3s-w1", "labels": {"node-role.kubernetes.io/control-plane": "true"}}
        status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
        running.api.create("/api/v1/nodes", {"metadata": metadata, "status": status})
        running.kubectl("create", "ingress", "web", "--rule=localhost/=web:80")

        monkeypatch.setenv("KUBECONFIG", str(running.running.kubeconfig))
        monkeypatch.setenv("NOTIFY_URL", f"json://{receiver.address}/message")
        monkeypatch.setenv("PING_URL", f"http://{receiver.address}/ping")
        monkeypatch.delenv("HCLOUD_TOKEN", raising=False)
        yield running
