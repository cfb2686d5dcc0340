"""A site with a real source of every kind. Its node and its pod run real programs; API and vaults are in memory."""

from __future__ import annotations

import json
import shutil
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.backup.create_point import BackupOutcome
from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.datastore_type import K3sServerInspection
from drkit.config.loader import load_config
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.kinds import KINDS, discover_sources
from drkit.target.admin_api import AdminApi
from drkit.vault.points.signing import load_or_create_signer, load_verifier
from drkit.vault.site import Site
from drkit_lab.postgres import LabPostgres
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.k3s.kine_database import TABLE, TOKEN, put
from tests.support.kube.command_pod import PODS, SERVICES, CommandPod, command_pod
from tests.support.kube.database_servers import redis_server
from tests.support.oci_images import ImageBlobs, running_pod, write_containerd
from tests.support.toy_kind import Notes
from tests.support.vault.engines import run_backup
from tests.support.vault.memory_vault import MemoryVault
from tests.support.volume_site import NODES, Cluster

KIND_NAMES = (*KINDS, Notes.name)
NEIGHBOR = "notes/neighbor"
"""A source that is backed up after all others."""
IMAGE = "registry.example/shop:1"
_SYSTEMCTL = """#!/bin/sh
case $* in *MainPID*etcd.service) ;; *) exit ;; esac
etcd 5 >/dev/null 2>&1 &
until [ "$(cat /proc/$!/comm)" = etcd ]; do :; done
echo $!
"""
"""Starts the process that stands in for etcd: only the same user namespace may inspect it."""
SERVER = "/var/lib/rancher/k3s/server"


@dataclass(frozen=True)
class KindExample:
    """A source, and how it loses its content. Only a kind that does not measure its content may omit that."""

    source: str
    empty: Callable[[], object] | None = None


class EveryKind:
    """The target ``new`` is a cluster, and ``spare`` has only a database."""

    def __init__(
        self, directory: Path, pod: CommandPod, postgres: LabPostgres, live: str, spare: str, redis_cli: Sequence[str]
    ) -> None:
        self.directory = directory
        self.pod = pod
        self.redis_cli = redis_cli
        self.live_database = postgres.dsn(live)
        self.neighbor = directory / NEIGHBOR
        self.neighbor.parent.mkdir()
        cluster = Cluster(pod.memory, directory)
        cluster.bind()
        self.volume = cluster.path
        pod.memory.objects[NODES.path][0]["metadata"]["labels"]["node-role.kubernetes.io/control-plane"] = "true"
        for file in (self.neighbor, directory / "notes/list", cluster.path / "invoice"):
            file.write_text("content\n")

        def in_postgres(statement: str) -> None:
            with postgres.dsn(live).connect() as session:
                session.execute(statement)

        in_postgres("create table orders as select 1 as id")
        pod.run(*redis_cli, "set", "order", "1")
        self.examples = {
            "datastore": KindExample("datastore"),
            "server-files": KindExample("server-files/k3s-w1"),
            "etcd-host": KindExample("etcd-host/k3s-w1"),
            "images": KindExample("images"),
            "manifests": KindExample("manifests", pod.memory.objects[SERVICES.path].clear),
            "topology": KindExample("topology"),
            "database": KindExample("database/shop", lambda: in_postgres("drop table orders")),
            "globals": KindExample("globals/shop"),
            "volumes": KindExample("volumes/docfast/uploads", (cluster.path / "invoice").unlink),
            "command": KindExample("command/shop/db", lambda: pod.run(*redis_cli, "flushall")),
            "notes": KindExample("notes/list", lambda: (directory / "notes/list").write_text("")),
        }
        self.vaults = {name: MemoryVault(name) for name in ("cluster", "databases")}
        self.site = self._create_site(postgres.address(live), postgres.address(spare))
        node = create_node(directory)
        self.node = node
        self.discovery = DiscoveryCall(self.site.config, cast("Any", pod), (node,), (node,), (node,))
        blobs = ImageBlobs()
        image = blobs.add_image({"shop": b"program"})
        write_containerd(node.path("/srv/bin"), blobs, {IMAGE: image})
        write_containerd(directory / "bin", blobs, {})
        pod.memory.add(PODS, running_pod(node.name, IMAGE, image["digest"]))

    def _create_site(self, live: str, spare: str) -> Site:
        target = {
            "servers": [{"name": "k3s-w1", "address": "127.0.0.1"}],
            "databases": [{"name": "shop", "dsn": {"file": "spare"}}],
        }
        settings = {
            "cluster": {"name": "shop", "kubeconfig": "unused"},
            "vaults": {name: {"url": name, "passphrase": {"env": "UNUSED"}} for name in self.vaults},
            "databases": [{"name": "shop", "dsn": {"file": "live"}}],
            "volumes": [{"namespace": "docfast"}],
            "command_sources": [{"workload": "shop/db", "preset": "redis"}],
            "targets": {"new": target, "spare": {"databases": target["databases"]}},
        }

        for name, text in {"live": live, "spare": spare, "drkit.yaml": json.dumps(settings)}.items():
            (self.directory / name).write_text(text)

        config = load_config(self.directory / "drkit.yaml")
        load_or_create_signer(config, may_create=True)
        return Site(config, cast("Any", self.vaults), load_verifier(config), self.directory / "drkit.yaml")

    def sources(self, *names: str) -> list[Source]:
        """Discover the named sources, or all."""
        return [source for source in discover_sources(self.discovery) if not names or source.name in names]

    def back_up(self, sources: Sequence[Source] = ()) -> BackupOutcome:
        return run_backup(self.site.config, self.site.vaults, sources or self.sources())


def create_node(directory: Path) -> DirectoryNode:
    files = {
        "/srv/bin/k3s": "#!/bin/sh\necho k3s version v1.34.4+k3s1\n",
        "/srv/bin/systemctl": _SYSTEMCTL,
        "/srv/bin/etcdutl": "#!/bin/sh\n",
        "/etc/systemd/system/k3s.service": "[Service]\nExecStart=/srv/bin/k3s server\n",
        f"{SERVER}/token": TOKEN,
        f"{SERVER}/db/state.db": "",
    }

    node = DirectoryNode(directory / "k3s-w1", files)
    shutil.copy("/bin/sleep", node.path("/srv/bin/etcd"))

    server = K3sServerInspection(K3sSettings(), has_etcd=False, has_sqlite=True, version="", token=TOKEN)
    with closing(sqlite3.connect(node.path(f"{SERVER}/db/state.db"))) as database, database:
        database.execute(TABLE)
        put(database, server.bootstrap_key)
    return node


@contextmanager
def every_kind(directory: Path, postgres: LabPostgres, live: str, spare: str) -> Iterator[EveryKind]:
    with pytest.MonkeyPatch.context() as patch, command_pod(directory) as pod, redis_server(pod) as redis_cli:
        patch.setitem(KINDS, Notes.name, Notes(directory / "notes"))
        patch.setattr(AdminApi, "api", lambda *_: pod)
        patch.setattr(AdminApi, "reader", lambda *_: pod)
        patch.setenv("PATH", f"{directory}/bin:{pod.search_path}")  # the k3s of the target, and Redis
        for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
            patch.setenv(variable, str(directory / variable))
        yield EveryKind(directory, pod, postgres, live, spare, redis_cli)
