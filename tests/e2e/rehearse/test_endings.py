"""However a rehearsal ends, its servers are removed, and its record says what it has shown. The servers are hollow."""

from __future__ import annotations

import signal

import pytest

from tests.support.hollow.hetzner_project import hollow_hetzner
from tests.support.hollow.node_agent import STORAGE
from tests.support.hollow.owner import init, network, owner
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.hollow.shop import FIRST_SERVER
from tests.support.kube.gate_objects import mounts, workload
from tests.support.runbooks import guide
from tests.support.site import Site, finish

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release


def test_servers_are_removed_after_ctrl_c_and_after_a_damaged_backup(owner: Site, network: HollowNetwork) -> None:
    with hollow_hetzner(owner, network) as project:
        server = project.order_server("k3s")
        server.start_k3s(FIRST_SERVER)
        deploy(server, "shop")
        deploy(server, "wiki")
        init(owner, server)
        production = project.servers()

        interrupted = owner.start("rehearse", "--verbose")
        assert any("files k3s" in line and ": done" in line for line in interrupted.stderr or ())
        interrupted.send_signal(signal.SIGINT)
        assert finish(interrupted).status == 130
        assert project.servers() == production

        damage_one_volume(owner)
        _drkit, *arguments = guide("rehearsals").blocks[0].text.split()
        result = finish(owner.start(*arguments, "--timeout=10s", "--json"), seconds=600)
        assert result.status == 13, result.out + result.err
        assert project.servers() == production

    record = result.json()
    names = {entry["outcome"]: entry["name"] for entry in record["applications"] if entry["name"] != "kube-system"}
    assert names.keys() == {"passed", "failed"}, result.out
    assert f"volumes/{names['passed']}/data" in record["verified"]
    assert f"volumes/{names['failed']}/data" not in record["verified"]


def deploy(server: HollowServer, name: str) -> None:
    """Create an application with a file in its volume."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": name, "name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    }

    server.apply(namespace, claim, workload(f"{name}/web", **mounts("data")))
    server.run(f"k3s kubectl -n {name} rollout status deployment/web")
    server.run(f"cd {STORAGE}/*_{name}_data; head -c 1000000 /dev/urandom >file")


def damage_one_volume(owner: Site) -> None:
    """Overwrite a part of a file's content, which shows only when the volume is loaded."""
    segments = owner.vault.glob(f"**/{'[0-9a-f]' * 32}/data/*/*")
    largest = max(segments, key=lambda segment: segment.stat().st_size)

    with largest.open("r+b") as file:
        file.seek(500_000)
        file.write(bytes(100))
