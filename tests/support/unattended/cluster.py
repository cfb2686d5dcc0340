"""What is backed up: this machine as a k3s server, its applications with their volumes, and a database."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.nodes.datastore_type import K3sServerInspection
from drkit_lab.postgres import LabPostgres
from tests.support.k3s.kine_database import TABLE, TOKEN, put
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, resource
from tests.support.volume_site import CLAIMS, HOST, NODES, VOLUMES, contents

DATA = Path("/var/lib/rancher/k3s")
PROGRAMS = Path("/run/bin")
DATABASE = "shop"
RESTORED_DATABASE = "restored"
DAILY_BYTES = 1_000_000
"""What each volume replaces in a day."""

_NODE = "server"
_VERSION = "v1.34.4+k3s1"
_DATASTORE = DATA / "server/db/state.db"
_FILES = 3
_ROWS = 3000
_SERVICES = resource("services", "Service")


class Cluster:
    """The data keeps its size, so the backups have no reason to grow."""

    def __init__(self, api: MemoryApi, postgres: LabPostgres, random: Random) -> None:
        self.api = api
        self.postgres = postgres
        self._random = random
        self.applications: dict[str, list[tuple[Resource, Object]]] = {}
        self._stamp = ""

        api.resources += [CLAIMS, VOLUMES, NODES, _SERVICES, resource("pods", "Pod")]
        self._install_k3s()

        self._query("postgres", f"create database {DATABASE}")
        self._query(DATABASE, f"create table orders as select id, '' as note from generate_series(1, {_ROWS}) id")

    def _install_k3s(self) -> None:
        files = {
            DATA / "server/token": TOKEN,
            _DATASTORE: "",
            PROGRAMS / "k3s": f"#!/bin/sh\necho k3s version {_VERSION}\n",
            Path("/etc/rancher/k3s/config.yaml"): f"node-name: {_NODE}\n",
            Path("/etc/systemd/system/k3s.service"): f"[Service]\nExecStart={PROGRAMS}/k3s server\n",
        }
        for path, text in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        (PROGRAMS / "k3s").chmod(0o755)

        server = K3sServerInspection(K3sSettings(), has_etcd=False, has_sqlite=True, version="", token=TOKEN)
        with closing(sqlite3.connect(_DATASTORE)) as datastore, datastore:
            datastore.execute(TABLE)
            put(datastore, server.bootstrap_key)

        labels = {HOST: _NODE, "node-role.kubernetes.io/control-plane": "true"}
        status = {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "nodeInfo": {"kubeletVersion": _VERSION, "architecture": "amd64"},
        }
        self.api.put(NODES, {"metadata": {"name": _NODE, "labels": labels}, "spec": {}, "status": status})

    def install(self, name: str) -> None:
        """Add a namespace with a volume."""
        directory = _volume_of(name)
        directory.mkdir(parents=True)
        for number in range(_FILES):
            (directory / str(number)).write_bytes(self._random.randbytes(DAILY_BYTES))

        claim = {"namespace": name, "name": "data"}
        term = {"matchExpressions": [{"key": HOST, "operator": "In", "values": [_NODE]}]}
        volume = {
            "local": {"path": str(directory)},
            "claimRef": claim,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }
        objects: list[tuple[Resource, Object]] = [
            (NAMESPACES, {"metadata": {"name": name}}),
            (VOLUMES, {"metadata": {"name": name}, "spec": volume}),
            (CLAIMS, {"metadata": dict(claim), "spec": {"volumeName": name}}),
            (CONFIG_MAPS, self._settings(name)),
        ]
        if self.applications:  # a kind of object that disappears with the application
            objects.append((_SERVICES, {"metadata": {"namespace": name, "name": "web"}, "spec": {}}))

        self.applications[name] = objects
        for kind, document in objects:
            self.api.put(kind, document)

    def delete(self, name: str) -> None:
        """Delete a namespace with all that it has."""
        for kind, document in self.applications.pop(name):
            self.api.remove(kind, document)

        shutil.rmtree(_volume_of(name))

    def work(self, day: int) -> None:
        """Change every source."""
        self._stamp = f"written-on-day-{day:03}"
        self._query(DATABASE, f"update orders set note = md5(id || '{self._stamp}')")

        for name in self.applications:
            (_volume_of(name) / str(day % _FILES)).write_bytes(self._random.randbytes(DAILY_BYTES))
            self.api.put(CONFIG_MAPS, self._settings(name))

        Path("/etc/rancher/k3s/config.yaml").write_text(f"node-name: {_NODE}  # {self._stamp}\n")
        with closing(sqlite3.connect(_DATASTORE)) as datastore, datastore:
            datastore.execute("update kine set value = ?", [self._stamp.encode()])

    def find_differences(self, extracted: Path) -> Iterator[str]:
        """Compare the restored database, and the files of all other sources, with the live data."""
        rows = "select * from orders order by id"
        if self._query(RESTORED_DATABASE, rows) != self._query(DATABASE, rows):
            yield "the database"

        volumes = [contents(path) for path in sorted(extracted.glob("volumes*"))]
        if volumes != [contents(_volume_of(name)) for name in sorted(self.applications)]:
            yield "the volumes"

        for source in ("datastore", "server-files"):
            if not any(self._stamp.encode() in content for content in _read_files(extracted, source)):
                yield source

        manifests = _read_files(extracted, "manifests")
        for name in self.applications:
            if not any(f"{name}-{self._stamp}".encode() in content for content in manifests):
                yield f"the objects of {name}"

    def drop_restored_database(self) -> None:
        self._query("postgres", f"drop database if exists {RESTORED_DATABASE}")

    def _settings(self, name: str) -> Object:
        return {"metadata": {"namespace": name, "name": "settings"}, "data": {"stamp": f"{name}-{self._stamp}"}}

    def _query(self, database: str, statement: str) -> list[Any]:
        with self.postgres.dsn(database).connect() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []


def _volume_of(application: str) -> Path:
    return DATA / "storage" / application


def _read_files(extracted: Path, source: str) -> list[bytes]:
    paths = [*extracted.glob(f"{source}*"), *extracted.glob(f"{source}*/**/*")]
    return [path.read_bytes() for path in paths if path.is_file()]
