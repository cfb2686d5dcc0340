"""What follows from the processes that a node reports. The contract tests of the inventory ask real servers."""

from __future__ import annotations

import shutil
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common import stall_timer
from drkit.common.errors import SourceFailed
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.inventory import database_servers
from drkit.sources.inventory.discover import claim_sources
from drkit.sources.inventory.dumps import Role
from drkit.sources.inventory.server_processes import Container, find_server_processes
from drkit.sources.inventory.time_limit import run_with_time_limit
from drkit.sources.kinds import report_inventory
from drkit.vault.points.applications import uncovered_volumes
from tests.support.kube.inventory_objects import NODE, claim, discovery, pod_spec, running_pod

CONTAINER_ID = "a" * 64


def server_pod(owner: str) -> Object:
    return running_pod("shop/db-0", pod_spec("data"), owner, container_id=CONTAINER_ID)


def with_process(program: str, *objects: Object) -> DiscoveryCall:
    """Return a discovery with a stand-in for the node, which reports a server in the root of the pod's claim."""
    result = SimpleNamespace(status=0, stdout=f"process {program} 0::/{CONTAINER_ID}\ndirectory /mnt/0\n".encode())
    node = SimpleNamespace(name=NODE, run=lambda *_, **__: result)
    return discovery(*objects, nodes=[cast("Node", node)])


@pytest.mark.parametrize("program", ["mysqld", "postgres"])
@pytest.mark.parametrize(("sub_path", "left_to_dump"), [("", ["."]), ("uploads", [])])
def test_directory_of_another_container_is_not_left_to_the_dump(
    monkeypatch: pytest.MonkeyPatch, program: str, sub_path: str, left_to_dump: list[str]
) -> None:
    monkeypatch.setattr(database_servers, "ask_roles", lambda *_: [Role.PRIMARY])
    monkeypatch.setattr(database_servers, "try_dump", lambda *_: None)

    pod = server_pod("StatefulSet/db")
    mount = {"name": "v0", "mountPath": "/files", "subPath": sub_path}
    pod["spec"]["containers"].append({"name": "web", "volumeMounts": [mount]})

    (source,) = claim_sources(with_process(program, pod, claim("shop/data")))
    assert [path for paths in source.dumps.values() for path in paths] == left_to_dump


def test_odd_name_of_an_owner_costs_no_backup() -> None:
    call = with_process("postgres", server_pod("StatefulSet/No Name!"), claim("shop/data"))
    assert [source.name for source in claim_sources(call)] == ["volumes/shop/data"]


def test_database_with_neither_a_dump_nor_its_files_is_not_covered() -> None:
    call = with_process("mysqld", server_pod("Job/db"), claim("shop/data", annotations={"k8up.io/backup": "false"}))

    (volume,) = uncovered_volumes(report_inventory(call).applications)
    assert volume.reason == "its database has no dump, and k8up.io/backup leaves out its files"


def test_name_of_a_directory_cannot_report_a_server_in_another_container(tmp_path: Path) -> None:
    directory = tmp_path / rf"x\nprocess mysqld {CONTAINER_ID}"
    directory.mkdir()
    program = tmp_path / "mysqld"
    program.symlink_to(str(shutil.which("cat")))

    victim = Container(server_pod("StatefulSet/db"), "main")
    with subprocess.Popen(["cat"], executable=program, cwd=directory, stdin=subprocess.PIPE):
        found = find_server_processes([victim], cast("KubeClient", None), {NODE: LocalNode(NODE)})

    assert found == {victim.key: []}


def test_progress_does_not_extend_the_time_of_a_slow_pod() -> None:
    def trickle() -> None:
        while True:
            stall_timer.note_progress()
            stall_timer.raise_if_canceled()
            time.sleep(0.01)

    with pytest.raises(SourceFailed, match="no answer within"):
        run_with_time_limit(0.05, trickle)
