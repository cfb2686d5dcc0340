"""Real database servers are found by their processes, asked for their role, and tried before they are relied on.

The node is this machine. Each server runs in a control group that is named like that of a container.
"""

from __future__ import annotations

import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.inventory import LocalNode
from drkit.sources.commands.kind import Commands
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory.discover import claim_sources
from drkit.sources.kinds import discover_kind, record_inventory, report_inventory
from drkit.sources.postgres.kind import Databases
from tests.support.kube.api_server import DEPLOYMENTS
from tests.support.kube.command_pod import PODS, CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, mongo_server, postgres_server, redis_server, sql_server
from tests.support.kube.inventory_objects import NODE, claim, make_config, protections
from tests.support.postgres import versions
from tests.support.volume_site import CLAIMS
from tests.support.waiting import until

pytestmark = pytest.mark.hours

_CONTROL_GROUPS = Path("/sys/fs/cgroup")


class Shop:
    """The Deployment ``shop/db``, whose image says nothing, and its claim ``data``."""

    def __init__(self, pod: CommandPod, group: Path) -> None:
        self.pod = pod
        self._group = group

        status = {"name": "db", "ready": True, "state": {"running": {}}, "containerID": f"containerd://{group.name}"}
        pod.pod["status"]["containerStatuses"] = [status]
        self.workload: Object = {
            "metadata": {"namespace": "shop", "name": "db"},
            "spec": {"replicas": 1, "template": {"spec": {**pod.pod["spec"], "nodeName": ""}}},
        }
        self.claim = claim("shop/data")

        pod.memory.resources.append(CLAIMS)
        pod.memory.add(CLAIMS, self.claim)
        pod.memory.add(DEPLOYMENTS, self.workload)

    def mount_at(self, directory: Path) -> None:
        self.pod.pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = str(directory)

    def adopt(self, program: str) -> None:
        """Move this test's server into the container's control group."""
        pid = subprocess.check_output(["pgrep", "--newest", f"--parent={os.getpid()}", "-x", program], text=True)
        (self._group / "cgroup.procs").write_text(pid)

    def discover(self, **settings: Any) -> DiscoveryCall:
        return DiscoveryCall(make_config(**settings), cast("Any", self.pod), (LocalNode(NODE),))


@contextmanager
def control_group() -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("creating a control group requires root")

    version_1 = _CONTROL_GROUPS / "pids"
    group = (version_1 if version_1.is_dir() else _CONTROL_GROUPS) / secrets.token_hex(32)
    group.mkdir()
    try:
        yield group
    finally:
        until(lambda: not (group / "cgroup.procs").read_text())
        group.rmdir()


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with control_group() as group, command_pod(tmp_path) as pod:
        yield Shop(pod, group)


def dumps(call: DiscoveryCall) -> list[str]:
    return [source.name for kind in (Commands(), Databases()) for source in discover_kind(kind, call)]


def dumped_paths(call: DiscoveryCall) -> dict[str, Any]:
    (volume,) = claim_sources(call)
    return dict(volume.dumps)


def test_postgresql_is_found_with_its_data_directory(shop: Shop) -> None:
    with postgres_server(shop.pod, versions.bin_dir(), superuser="postgres") as directory:
        shop.mount_at(directory)
        assert protections(shop.discover()) == {"shop/data": "files"}  # a server of another container

        shop.adopt("postgres")
        call = shop.discover()
        assert protections(call) == {"shop/data": "files", "shop/db": "dump"}
        assert dumps(call) == ["database/shop/db/postgres", "globals/shop/db"]
        assert dumped_paths(call) == {"database/shop/db": ["data"]}
        assert not report_inventory(call).without_databases


def test_server_that_refuses_the_login_is_named_until_its_dump_works(shop: Shop, tmp_path: Path) -> None:
    with sql_server(shop.pod, "mariadb", tmp_path / "mysql"):
        shop.adopt("mariadbd")

        call = shop.discover()
        assert "cannot log in" in protections(call)["shop/db"]
        assert (dumps(call), dumped_paths(call)) == ([], {})

        shop.pod.env["MARIADB_ROOT_PASSWORD"] = PASSWORD
        call = shop.discover()
        assert dumped_paths(call) == {"command/shop/db": ["mysql"]}
        record_inventory(call)

        # From now on, a refusal is a failure of the backup.
        del shop.pod.env["MARIADB_ROOT_PASSWORD"]
        assert dumps(shop.discover()) == ["command/shop/db"]


def test_server_that_is_down_stays_a_source_and_one_that_is_removed_does_not(shop: Shop) -> None:
    with redis_server(shop.pod):
        shop.adopt("redis-server")
        call = shop.discover()
        assert dumped_paths(call) == {"command/shop/db": ["appendonly.aof", "appendonlydir", "dump.rdb"]}
        record_inventory(call)

    # The container is ready without the server, so it runs something else now.
    assert dumps(shop.discover()) == []

    shop.pod.memory.objects[PODS.path].clear()
    assert dumps(shop.discover()) == ["command/shop/db"]

    shop.pod.memory.granted = ()
    assert dumps(shop.discover())[0] == "command/shop/db"
    shop.pod.memory.granted = None

    shop.workload["spec"]["replicas"] = 0
    assert dumps(shop.discover()) == []

    shop.pod.memory.objects[DEPLOYMENTS.path].clear()
    assert dumps(shop.discover(command_sources=[{"workload": "shop/db", "preset": "redis"}])) == []


def test_replica_is_not_dumped(shop: Shop) -> None:
    with redis_server(shop.pod, "--replicaof", "127.0.0.1", "1"):
        shop.adopt("redis-server")
        call = shop.discover()

        assert protections(call)["shop/db"] == "no dump: it is a replica"
        assert (dumps(call), dumped_paths(call)) == ([], {})


def test_exceptions_of_other_tools_keep_the_dump(shop: Shop) -> None:
    with redis_server(shop.pod):
        shop.adopt("redis-server")

        shop.claim["metadata"]["annotations"] = {"k8up.io/backup": "false"}
        assert protections(shop.discover()) == {"shop/data": "skipped: by k8up.io/backup", "shop/db": "dump"}
        assert protections(shop.discover(skip_volumes=["shop/*"]))["shop/db"] == "skipped: by skip_volumes"


def test_server_in_a_sandboxed_runtime_is_found_from_inside(shop: Shop, tmp_path: Path) -> None:
    shop.pod.pod["spec"]["runtimeClassName"] = "gvisor"

    with mongo_server(shop.pod, tmp_path / "db", replica_set=True):
        assert dumped_paths(shop.discover()) == {"command/shop/db": ["db"]}
