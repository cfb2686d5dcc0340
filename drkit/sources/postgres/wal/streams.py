"""The servers that are archived continuously, and the replication connection to their current primary.

For CloudNativePG, a loopback port is relayed through ``pods/exec``, which backups need anyway. TLS runs from end to
end, and drkit logs in as ``streaming_replica`` with the operator's client certificate, so the Cluster needs no change.
"""

from __future__ import annotations

import base64
import hashlib
import os
import re
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from urllib.parse import quote

from drkit.cluster import cnpg
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.cluster.kube.restore_record import read_restore_id
from drkit.cluster.sql.connection import Dsn, ServerAddress
from drkit.common import state
from drkit.common.errors import ConfigurationError, DrkitError, SourceFailed
from drkit.common.state_files import StateFile
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import WAL, CnpgDatabase, Database, DsnDatabase
from drkit.sources.postgres.client.pod_access import PodDatabase
from drkit.sources.postgres.dsn_databases import read_dsn
from drkit.sources.postgres.wal.replication import WalPrimary
from drkit.vault.points import archive_names

_RELAY_SCRIPT = """#!/bin/bash
exec 3<>/dev/tcp/127.0.0.1/5432 4<&0 || exit
cat <&4 >&3 &
cat <&3
kill %1
wait
"""
_IMAGE = re.compile(r"\w[\w./:@-]{0,500}")
_BLOCK = 256 * 1024
_WATCH_SECONDS = 10.0


@dataclass(frozen=True)
class WalStream:
    """One server and its entries under ``databases``."""

    config: Config
    name: str
    entries: tuple[Database, ...]

    @cached_property
    def _kube(self) -> KubeClient | None:
        from drkit.cluster.kube.connect import connect_cluster  # noqa: PLC0415 - slow import

        return connect_cluster(self.config.cluster)

    @contextmanager
    def connect(self) -> Iterator[WalPrimary]:
        """Yield the current primary."""
        first = self.entries[0]
        bin_dirs = tuple(self.config.postgresql.bin_dirs)
        slot = "drkit_" + hashlib.sha256(f"{self.config.cluster.name}/{self.name}".encode()).hexdigest()[:12]
        if isinstance(first, CnpgDatabase):
            with cnpg_primary(self._kube, self.config, first.cnpg, slot) as primary:
                yield primary
            return
        address = read_dsn(first, "databases").server_address

        def sources() -> dict[str, str]:
            current = self._connection_strings(address)
            if source_of(first) not in current:
                raise SourceFailed(f"{self.name}: its connection string has changed", transient=True)
            return {source: dsn.database for source, dsn in current.items()}

        # An application's database comes second: its owner can lock its catalogs, and a session blocks its removal.
        own = list(self._connection_strings(address).values())
        logins = [own[0].with_database("postgres"), *own, own[0].with_database("template1")]
        restored_by = max(entry.restored_by for entry in self.entries if isinstance(entry, DsnDatabase))
        yield WalPrimary(
            logins=logins, sources=sources, restored_by=restored_by, label=self.name, slot=slot, bin_dirs=bin_dirs
        )

    def _connection_strings(self, address: ServerAddress) -> dict[str, Dsn]:
        """Return those that still lead to this server, by source. A secret can change while ``drkit.yaml`` does not."""
        current = {source_of(entry): _try_read_dsn(entry) for entry in self.entries}
        return {source: dsn for source, dsn in current.items() if dsn and dsn.server_address == address}


def source_of(entry: Database) -> str:
    """Return the source of an entry, or the prefix of all sources of a CloudNativePG cluster."""
    return f"database/{entry.cnpg if isinstance(entry, CnpgDatabase) else entry.name}"


def _try_read_dsn(entry: Database) -> Dsn | None:
    try:
        return read_dsn(entry, "databases") if isinstance(entry, DsnDatabase) else None
    except ConfigurationError:  # the entry gets a stream of its own, which reports that
        return None


def configured_streams(config: Config) -> list[WalStream]:
    """Return one stream for each server with ``continuous: true``.

    A new stream is named after its first entry. This machine records the name, so that the server keeps its slot and
    its chain when entries are added, removed, renamed or reordered, or when its address changes.
    """
    servers: dict[str, list[Database]] = {}
    for entry in config.wal_databases:
        dsn = _try_read_dsn(entry)
        address = repr(dsn.server_address) if dsn else source_of(entry)
        servers.setdefault(hashlib.sha256(address.encode()).hexdigest()[:12], []).append(entry)
    path = state.state_dir() / WAL / f"{archive_names.slug(config.cluster.name)}.streams.json"
    file: StateFile[dict[str, str]] = StateFile(path, dict[str, str], default={})
    recorded = file.read()
    streams = dict[str, WalStream]()
    names = dict[str, str]()
    for address in sorted(servers, key=lambda address: address not in recorded):
        keys = [address, *map(source_of, servers[address])]
        own = keys[1].removeprefix("database/")
        candidates = (*(recorded[key] for key in keys if key in recorded), own, f"{own}-{address}")
        name = next(name for name in candidates if name not in streams)
        streams[name] = WalStream(config, name, tuple(servers[address]))
        names |= dict.fromkeys(keys, name)
    if names and names != recorded:
        file.write(names)
    return list(streams.values())


@contextmanager
def cnpg_primary(kube: KubeClient | None, config: Config, name: str, slot: str) -> Iterator[WalPrimary]:
    """Yield the primary of the Cluster ``NAMESPACE/NAME``. Its connections are closed when it is replaced."""
    cluster = Ref.parse(name)
    if kube is None:
        raise ConfigurationError(f"{name}: cluster.kubeconfig is missing", "add cluster: {kubeconfig: …}")
    with state.workspace(state.state_dir() / "certificates") as directory:
        instance = cnpg.current_primary(kube, cluster)
        if isinstance(instance, str):
            raise SourceFailed(f"{cluster}: {instance}", transient=True)
        manifest = kube.get(f"{cnpg.ROOT}/namespaces/{cluster.namespace}/clusters/{cluster.name}")
        login = {"user": "streaming_replica", "dbname": "postgres", "sslmode": "verify-ca", "gssencmode": "disable"}
        login |= _write_certificates(kube, cluster, manifest, directory)
        image = fields.text(manifest, "status", "image") or fields.text(manifest, "spec", "imageName")
        with _tunnel(kube, instance) as port:
            yield WalPrimary(
                # With a password of its own, libpq cannot give the server one from ~/.pgpass or PGPASSWORD.
                logins=[Dsn({**login, "host": "127.0.0.1", "port": str(port)}, "unused")],
                login_hint="check the Cluster's certificates and spec.postgresql.pg_hba",
                sources=lambda: {f"database/{name}": ""},
                restored_by=read_restore_id(kube),
                label=name,
                slot=slot,
                bin_dirs=tuple(config.postgresql.bin_dirs),
                image=image if _IMAGE.fullmatch(image) else "",
                volume_bytes=cnpg.volume_bytes(manifest, "walStorage") or cnpg.volume_bytes(manifest),
                free_bytes=partial(free_wal_bytes, PodDatabase(kube, cluster.namespace, instance.pod, "postgres")),
            )


def free_wal_bytes(pod: PodDatabase) -> int | None:
    """Return the free space for WAL in a pod, or None if the pod does not report it."""
    try:
        return pod.free_bytes("/pg_wal/")
    except DrkitError:
        return None


def _write_certificates(kube: KubeClient, cluster: Ref, manifest: Object, directory: Path) -> dict[str, str]:
    files = {}
    for option, field, suffix, key in (
        ("sslrootcert", "serverCASecret", "ca", "ca.crt"),
        ("sslcert", "replicationTLSSecret", "replication", "tls.crt"),
        ("sslkey", "replicationTLSSecret", "replication", "tls.key"),
    ):
        name = fields.text(manifest, "spec", "certificates", field) or f"{cluster.name}-{suffix}"
        secret = kube.get(f"/api/v1/namespaces/{cluster.namespace}/secrets/{quote(name, safe='')}")
        state.write_durably(
            directory / key, base64.b64decode(fields.text(secret, "data", key)).decode(errors="replace")
        )
        files[option] = str(directory / key)
    return files


@contextmanager
def _tunnel(kube: KubeClient, instance: cnpg.PostgresInstance) -> Iterator[int]:
    closed = threading.Event()

    def accept() -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=_relay, args=(kube, instance, client, closed), daemon=True).start()

    def watch() -> None:
        # A node that lost power closes no connection, and an isolated primary keeps answering.
        while not closed.wait(_WATCH_SECONDS):
            try:
                if not cnpg.is_still_running(kube, instance):
                    closed.set()
            except DrkitError:  # the tunnel leads through the API server
                closed.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        for work in (accept, watch):
            threading.Thread(target=work, daemon=True).start()
        try:
            yield listener.getsockname()[1]
        finally:
            closed.set()
            listener.shutdown(socket.SHUT_RDWR)


def _relay(kube: KubeClient, instance: cnpg.PostgresInstance, client: socket.socket, closed: threading.Event) -> None:
    argv = terminate_on_eof(["bash", "-c", _RELAY_SCRIPT])
    with (
        client,
        suppress(DrkitError, OSError),  # libpq reports the closed connection
        kube.execute(instance.cluster.namespace, instance.pod, cnpg.CONTAINER, argv, stdin=True) as remote,
    ):
        while not closed.is_set():
            for ready in select.select([client.fileno(), remote.fileno()], [], [], 1.0)[0]:
                if not (block := os.read(ready, _BLOCK)):
                    return
                if ready == client.fileno():
                    remote.write(block)
                else:
                    client.sendall(block)
