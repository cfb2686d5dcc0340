"""What follows from the processes that a node reports. The contract tests of the inventory ask real servers."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import time
from contextlib import closing
from pathlib import Path, PurePosixPath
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
from drkit.sources.inventory.ask_nodes import ask_nodes
from drkit.sources.inventory.discover import claim_sources
from drkit.sources.inventory.dumps import Role
from drkit.sources.inventory.server_processes import _SCRIPT, Container, find_server_processes, parse_processes
from drkit.sources.inventory.time_limit import run_with_time_limit
from drkit.sources.kinds import report_inventory
from drkit.vault.points.applications import Protection, uncovered_volumes
from tests.support.kube.inventory_objects import NODE, claim, discovery, pod_spec, protections, running_pod

CONTAINER_ID = "a" * 64


def server_pod(owner: str) -> Object:
    return running_pod("shop/db-0", pod_spec("data"), owner, container_id=CONTAINER_ID)


def with_process(program: str, *objects: Object, place: str = "directory /mnt/0") -> DiscoveryCall:
    """Return a discovery with a stand-in for the node, which reports a server in the root of the pod's claim."""
    result = SimpleNamespace(status=0, stdout=f"process {program} 0::/{CONTAINER_ID}\n{place}\n".encode())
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


@pytest.mark.parametrize(
    ("program", "path", "is_risk"),
    [
        ("SQLite", "/data/db.sqlite3", True),
        ("SQLite", "/scratch/db.sqlite3", True),
        ("SQLite", "/mnt/0/db.sqlite3", False),
        ("SQLite", "/var/cache/index.db", False),
        ("mongod", "/scratch/db", True),
        ("redis-server", "/scratch", False),
    ],
)
def test_database_that_ends_with_its_pod_is_not_covered(program: str, path: str, *, is_risk: bool) -> None:
    spec = pod_spec("data") if program == "SQLite" else pod_spec()
    spec["volumes"].append({"name": "scratch", "emptyDir": {}})
    spec["containers"][0]["volumeMounts"].append({"name": "scratch", "mountPath": "/scratch"})
    pod = running_pod("shop/db-0", spec, "StatefulSet/db", container_id=CONTAINER_ID)

    (shop,) = report_inventory(with_process(program, pod, claim("shop/data"), place=f"part {path}")).applications

    reasons = [item.reason for item in shop.data if item.protection is Protection.NOT_COVERED]
    assert reasons == ([f"{path} is in no claim, and is lost with its pod"] if is_risk else [])


@pytest.mark.parametrize(("owner", "protection"), [("StatefulSet/db", "dump"), ("StatefulSet/locked", "not covered")])
def test_server_whose_claim_is_mounted_beside_its_data_is_named(
    monkeypatch: pytest.MonkeyPatch, owner: str, protection: str
) -> None:
    def try_dump(*_: object) -> None:
        if owner.endswith("locked"):
            raise SourceFailed("cannot log in")

    monkeypatch.setattr(database_servers, "ask_roles", lambda *_: [Role.PRIMARY])
    monkeypatch.setattr(database_servers, "try_dump", try_dump)
    pod = running_pod("shop/db-0", pod_spec("data"), owner, container_id=CONTAINER_ID)

    found = protections(with_process("postgres", pod, claim("shop/data"), place="directory /var/lib/postgresql/18"))

    _kind, _, name = owner.partition("/")
    assert found[f"shop/{name}"] == f"{protection}: /var/lib/postgresql/18 is in no claim, and is lost with its pod"


def test_node_reports_the_sqlite_databases_that_are_open_for_writing(tmp_path: Path) -> None:
    (tmp_path / "no-database.db").write_text("text")
    with closing(sqlite3.connect(tmp_path / "my notes.db")) as database, (tmp_path / "no-database.db").open("a"):
        database.execute("create table notes (text)")
        shutil.copy(tmp_path / "my notes.db", tmp_path / "read-only.db")

        with (tmp_path / "read-only.db").open("rb"):
            (output,) = ask_nodes([LocalNode(NODE)], _SCRIPT, ["no-such-program"]).values()

    paths = [path for found in parse_processes(output) for path in found.paths if path.is_relative_to(tmp_path)]
    assert paths == [PurePosixPath(tmp_path, "my notes.db")]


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
