"""The applications of a history: their objects, and the scripts with which they write.

An application is one namespace. Its workload ``web`` has files in ``/data``, and perhaps in ``/extra``. A database
server is the workload ``db``, with a claim of that name.
"""

from __future__ import annotations

import platform
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.histories.rig.api import Object
from tests.histories.rig.cluster import MARIADB_ON_NODE, RETAINING_CLASS, SERVER
from tests.histories.rig.kubelet import IMAGE_PREFIX, SOCKETS
from tests.histories.rig.local_path import HOSTNAME_LABEL, local_volume


class Mount(NamedTuple):
    workload: str
    target: str
    source: str
    """The name of a claim, or the path of a hostPath. ``{}`` stands for the application's name."""
    sub_path: str = ""
    read_only: bool = False
    """Whether the pod only reads it. The owner then uploads its files over SSH."""
    has_inner_disk: bool = False
    """Whether the node has mounted another file system inside it."""


_CLAIM = Mount("web", "/data", "data")
_HOST_PATH = Mount("web", "/data", "/mnt/{}/files")

LAYOUTS = {
    "claim": [_CLAIM],
    "retained-claim": [_CLAIM],
    "static-volume": [_CLAIM],
    "host-path": [_HOST_PATH],
    "unpinned-host-path": [_HOST_PATH],
    "sub-paths": [_CLAIM._replace(sub_path="a"), Mount("web", "/extra", "data", "b")],
    "shared-claim": [_CLAIM, Mount("worker", "/extra", "data")],
    "claim-and-host-path": [_CLAIM, _HOST_PATH._replace(target="/extra")],
    "read-only-host-path": [_CLAIM, _HOST_PATH._replace(target="/extra", read_only=True)],
    "disk-inside-host-path": [_HOST_PATH._replace(has_inner_disk=True)],
    "volume-inside-host-path": [_CLAIM, Mount("worker", "/extra", "/mnt/{}")],
}
SERVERS = ("postgres", "mariadb")
AS_SERVER = "setpriv --clear-groups --reuid=999 --regid=999"

_STATIC_LAYOUTS = ("static-volume", "volume-inside-host-path")
_DATABASE_MOUNT = Mount("db", "/database", "db")

_MARIADB_OPTIONS = (
    f"--no-defaults --basedir={MARIADB_ON_NODE} --innodb-log-file-size=4M --innodb-buffer-pool-size=16M"
    " --innodb-data-file-path=ibdata1:3M:autoextend --innodb-temp-data-file-path=../../tmp/ibtmp1:3M:autoextend"
    " --innodb-doublewrite=0 --skip-name-resolve"
)

# As the common images do, a server initializes an empty volume when it first starts.
_PROGRAMS = {
    "idle": "trap exit TERM; sleep infinity & wait",
    "postgres": f"""
        if [ ! -s /database/server/PG_VERSION ]; then
            rm -rf /database/new
            {AS_SERVER} initdb --no-sync --wal-segsize=1 --auth=trust --username=postgres /database/new
            echo 'create database app' | {AS_SERVER} postgres --single -F -D /database/new postgres
            echo 'create table notes (value text)' | {AS_SERVER} postgres --single -F -D /database/new app
            mv --no-target-directory /database/new /database/server
        fi
        exec {AS_SERVER} postgres -F -D /database/server -k {SOCKETS} -c shared_buffers=8MB""",
    "mariadb": f"""
        if [ ! -d /database/server/mysql ]; then
            rm -rf /database/new
            {AS_SERVER} mariadb-install-db {_MARIADB_OPTIONS} --datadir=/database/new \\
                --auth-root-authentication-method=normal --skip-test-db
            printf '%s\\n' 'create database app;' 'create table app.notes (value text);' |
                {AS_SERVER} mariadbd {_MARIADB_OPTIONS} --datadir=/database/new --bootstrap
            mv --no-target-directory /database/new /database/server
        fi
        exec {AS_SERVER} mariadbd {_MARIADB_OPTIONS} --datadir=/database/server""",
}

# It exits without closing the database, so the commit stays in the write-ahead log as that of a running program does.
_SQLITE_CLIENT = """import os, sqlite3, sys
database = sqlite3.connect("/data/app.db", isolation_level=None)
database.executescript("pragma journal_mode = wal; create table if not exists notes (value text); " + sys.argv[1])
os._exit(0)"""
_CLIENTS = {
    "sqlite": ["python3", "-IS", "-c", _SQLITE_CLIENT],
    "postgres": ["psql", f"--host={SOCKETS}", "--username=postgres", "app", "--command"],
    "mariadb": ["mariadb", "--user=root", "app", "--execute"],
}


@dataclass(kw_only=True)
class Application:
    name: str
    storage: str = "claim"
    database: str = "none"
    node: str = SERVER
    node_label: str = HOSTNAME_LABEL
    """The label by which its workloads select that node."""
    outside_url: str = ""
    """The address of its database, if that is outside the cluster."""
    is_busy: bool = False
    """Whether it has requests that write while a command of drkit runs."""

    @property
    def mounts(self) -> list[Mount]:
        return [mount._replace(source=mount.source.format(self.name)) for mount in LAYOUTS[self.storage]]

    @property
    def has_server(self) -> bool:
        return self.database in SERVERS

    @property
    def is_pinned(self) -> bool:
        return self.storage != "unpinned-host-path"

    @property
    def static_directory(self) -> str:
        """The directory that the owner creates for a static volume, or an empty string."""
        return f"/mnt/{self.name}/data" if self.storage in _STATIC_LAYOUTS else ""

    @property
    def volumes(self) -> list[str]:
        """The names by which drkit knows the volumes of its files. The first one is at ``/data``."""
        sources = dict.fromkeys(mount.source for mount in self.mounts)
        names = [f"hostpath{source.replace('/', '_')}" if source.startswith("/") else source for source in sources]
        return [f"{self.name}/{name}" for name in names]

    def sql_script(self, statement: str) -> str:
        """Return the script with which ``web`` runs a statement in its database."""
        return shlex.join([*_CLIENTS[self.database], statement])

    def objects(self, setting: str) -> Iterator[tuple[str, Object]]:
        """Yield each object with the path of its collection."""
        core = f"/api/v1/namespaces/{self.name}"
        apps = f"/apis/apps/v1/namespaces/{self.name}"

        yield "/api/v1/namespaces", {"metadata": {"name": self.name}}
        yield f"{core}/serviceaccounts", {"metadata": {"name": "default"}}
        yield f"{core}/configmaps", {"metadata": {"name": "settings"}, "data": {"value": setting}}

        if self.static_directory:
            yield "/api/v1/persistentvolumes", self._static_volume()
        if any(mount.source == "data" for mount in self.mounts):
            yield f"{core}/persistentvolumeclaims", self._claim("data")

        for workload in sorted({mount.workload for mount in self.mounts}):
            mounts = [mount for mount in self.mounts if mount.workload == workload]
            yield f"{apps}/deployments", self._deployment(workload, mounts)

        if self.has_server:
            service = {"selector": {"app": "db"}, "ports": [{"port": 5432 if self.database == "postgres" else 3306}]}
            yield f"{core}/persistentvolumeclaims", self._claim("db")
            yield f"{core}/services", {"metadata": {"name": "db"}, "spec": service}
            yield f"{apps}/statefulsets", self._server()

    def _static_volume(self) -> Object:
        spec = {
            **local_volume(self.node, self.static_directory),
            "claimRef": {"namespace": self.name, "name": "data"},
            "persistentVolumeReclaimPolicy": "Retain",
        }
        return {"metadata": {"name": self.name}, "spec": spec}

    def _claim(self, name: str) -> Object:
        spec: Object = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}

        if self.static_directory and name == "data":
            spec |= {"storageClassName": "", "volumeName": self.name}
        else:
            spec["storageClassName"] = RETAINING_CLASS if self.storage == "retained-claim" else "local-path"

        return {"metadata": {"name": name}, "spec": spec}

    def _deployment(self, name: str, mounts: list[Mount]) -> Object:
        variables = {}

        if self.has_server and name == "web":
            variables["DB_HOST"] = "db"
        if self.outside_url:
            variables["DATABASE_URL"] = self.outside_url

        deployment = self._workload(name, "idle", mounts, variables)
        deployment["spec"]["strategy"] = {"type": "Recreate"}

        return deployment

    def _server(self) -> Object:
        server = self._workload("db", self.database, [_DATABASE_MOUNT], {})
        (container,) = server["spec"]["template"]["spec"]["containers"]
        container["readinessProbe"] = {"exec": {"command": ["true"]}}

        return server

    def _workload(self, name: str, program: str, mounts: list[Mount], variables: dict[str, str]) -> Object:
        sources = list(dict.fromkeys(mount.source for mount in mounts))
        container = {
            "name": name,
            "image": f"{IMAGE_PREFIX}{program}:1",
            "command": ["sh", "-ec", _PROGRAMS[program]],
            "env": [{"name": key, "value": value} for key, value in (_image_variables() | variables).items()],
            "volumeMounts": [
                {
                    "name": f"v{sources.index(mount.source)}",
                    "mountPath": mount.target,
                    "subPath": mount.sub_path,
                    "readOnly": mount.read_only,
                }
                for mount in mounts
            ],
        }
        pod = {
            "containers": [container],
            "volumes": [_pod_volume(f"v{number}", source) for number, source in enumerate(sources)],
            "terminationGracePeriodSeconds": 10 if name == "db" else 1,
        }
        if self.is_pinned or name == "db":
            pod["nodeSelector"] = {self.node_label: self.node}  # type: ignore[assignment]

        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": pod}
        return {"metadata": {"name": name}, "spec": {"selector": {"matchLabels": labels}, "template": template}}


def postgres_programs() -> Path:
    """Return the ``bin`` directory of this machine's newest PostgreSQL. The nodes have it at the same path."""
    servers = Path("/usr/lib/postgresql").glob("*/bin/postgres")
    return max(servers, key=lambda server: int(server.parent.parent.name)).parent


def _image_variables() -> dict[str, str]:
    return {
        "PATH": f"{postgres_programs()}:{MARIADB_ON_NODE}/bin:{MARIADB_ON_NODE}/sbin:/usr/bin:/bin",
        "LD_LIBRARY_PATH": f"{MARIADB_ON_NODE}/lib/{platform.machine()}-linux-gnu",
        "MYSQL_UNIX_PORT": f"{SOCKETS}/mariadb",
    }


def _pod_volume(name: str, source: str) -> Object:
    if source.startswith("/"):
        return {"name": name, "hostPath": {"path": source, "type": "DirectoryOrCreate"}}
    return {"name": name, "persistentVolumeClaim": {"claimName": source}}
