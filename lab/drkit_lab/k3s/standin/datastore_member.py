"""Starting, joining and resetting a server's datastore.

The datastore holds the *bootstrap data*: the cluster's CAs and keys, encrypted with the token. A k3s server needs them
on disk before it issues its own certificates, and the embedded etcd needs those certificates to start.

As in k3s, the bootstrap data is therefore read before the real start: a temporary etcd serves a duplicate of the
database on loopback. A wrong token or conflicting files then fail the start before anything is changed. A joining k3s
server has no database yet, so it gets the bootstrap data from the supervisor of another one.
"""

from __future__ import annotations

import secrets
import shutil
import socket
import tempfile
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from . import api_clients, bootstrap, components, log, paths, pki
from .etcd_client import EtcdctlClient, EtcdPeer, initial_cluster, local_etcd
from .log import FatalError
from .processes import ComponentProcesses, run, wait_for
from .settings import StandInSettings

_SCRATCH_CLIENT = "http://127.0.0.1:2399"
_SCRATCH_PEER = "http://127.0.0.1:2400"
_JOIN_TIMEOUT_SECONDS = 300.0

_SHUTDOWN_LINES = 60
"""The number of lines that follow the outcome of a reset in the log, in imitation of k3s's shutdown."""
_RESET_COMPLETE = (
    "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now. "
    "Backup and delete ${datadir}/server/db on each peer etcd server and rejoin the nodes"
)


class JoinDeferred(Exception):
    """The etcd cluster cannot accept another member yet."""


class StorageBackend(Enum):
    """The type of datastore."""

    ETCD = "etcd"
    SQLITE = "sqlite"
    EXTERNAL = "external"


def select_backend(settings: StandInSettings, *, has_etcd: bool) -> StorageBackend:
    """Return the datastore type that k3s would choose (docs.k3s.io/datastore)."""
    if settings.datastore_endpoint:
        return StorageBackend.EXTERNAL
    if settings.cluster_init or settings.server or settings.cluster_reset or has_etcd:
        return StorageBackend.ETCD
    return StorageBackend.SQLITE


def resolve_password(settings: StandInSettings, kind: StorageBackend) -> str:
    """Return the configured token's password, the password of an earlier start, or a random one.

    k3s reads ``server/token`` only to open a datastore that it finds at its start (pkg/cluster/storage.go). A new etcd
    and a reset ignore the file and overwrite it (pkg/daemons/control/deps/deps.go).

    Raises:
        FatalError: the token is malformed.
    """
    if settings.token:
        return api_clients.parse_token(settings.token).password

    if kind is StorageBackend.ETCD:
        opens_datastore = paths.ETCD_MEMBER.exists() and not settings.cluster_reset
    else:
        opens_datastore = True

    if opens_datastore and paths.TOKEN.exists():
        return api_clients.parse_token(paths.TOKEN.read_text()).password

    if pki.PASSWD.exists():
        for account in pki.parse_passwords(pki.PASSWD.read_text()):
            if account.user == "server":
                return account.password

    return secrets.token_hex(16)


def write_token(password: str) -> None:
    """Write the full token to ``server/token``, and link ``server/node-token`` to it."""
    text = api_clients.format_token(password, "server", pki.SERVER_CA.certificate.read_bytes()) + "\n"
    paths.TOKEN.write_text(text)
    paths.TOKEN.chmod(0o600)

    paths.NODE_TOKEN.unlink(missing_ok=True)
    paths.NODE_TOKEN.symlink_to(paths.TOKEN)


def reconcile_bootstrap(stored: bootstrap.Bundle) -> None:
    """Update the bootstrap files on disk from the datastore.

    Raises:
        FatalError: a file on disk is newer than the one in the datastore.
    """
    log.info("Reconciling bootstrap data between datastore and disk")
    disk = bootstrap.read_from_disk(paths.SERVER)

    newer = bootstrap.newer_on_disk(disk, stored)
    if newer:
        names = ", ".join(str(paths.SERVER / bootstrap.FILES[name]) for name in newer)
        raise FatalError(
            f"{names} newer than datastore and could cause a cluster outage. "
            "Remove the file(s) from disk and restart to be recreated from datastore."
        )

    if bootstrap.differs(disk, stored):
        log.warning("Updating bootstrap data on disk from datastore")
        bootstrap.write_to_disk(stored, paths.SERVER)


@dataclass(frozen=True)
class DatastoreMember:
    """This server as a member of a datastore."""

    settings: StandInSettings
    node: str
    address: str
    password: str
    """The token's password, which encrypts the bootstrap data."""

    @property
    def peer_url(self) -> str:
        return f"https://{self.address}:{components.ETCD_PEER_PORT}"

    def issue_certificates(self) -> None:
        """Create any missing CAs and keys, and issue this server's certificates."""
        pki.ensure_authorities()
        pki.write_passwords(self.password)
        if self.settings.secrets_encryption:
            pki.write_encryption_config()

        extra_names = list(self.settings.tls_san)
        if self.settings.node_external_ip:
            extra_names.append(self.settings.node_external_ip)

        names = pki.CertificateNames(
            name=self.node,
            address=self.address,
            service_cidr=self.settings.service_cidr,
            cluster_domain=self.settings.cluster_domain,
            extra_names=tuple(extra_names),
        )
        pki.issue_server_certificates(names)


@contextmanager
def temporary_etcd(data: Path, name: str) -> Iterator[EtcdctlClient]:
    """Serve ``data`` as a single-member cluster on loopback, without TLS: the CAs may not be on disk yet.

    Raises:
        FatalError: etcd did not start.
    """
    children = ComponentProcesses()
    children.start(
        "etcd",
        [
            f"--name={name}",
            f"--data-dir={data}",
            "--force-new-cluster",
            f"--listen-client-urls={_SCRATCH_CLIENT}",
            f"--advertise-client-urls={_SCRATCH_CLIENT}",
            f"--listen-peer-urls={_SCRATCH_PEER}",
            "--log-level=error",
        ],
    )

    try:
        store = EtcdctlClient(_SCRATCH_CLIENT)
        wait_for("the temporary etcd", store.is_healthy, children, seconds=60.0)
        yield store
    finally:
        children.stop_all()


def read_bootstrap_offline(password: str) -> bootstrap.Bundle | None:
    """Read the bootstrap data from this server's stopped etcd database.

    Raises:
        FatalError: the data was encrypted with a different token.
    """
    with tempfile.TemporaryDirectory(dir=paths.DB, prefix="etcd-tmp-") as directory:
        duplicate = Path(directory) / "etcd"
        shutil.copytree(paths.ETCD, duplicate)

        with temporary_etcd(duplicate, paths.ETCD_NAME.read_text().strip()) as store:
            return store.load_bundle(password)


def start_etcd(server: DatastoreMember, children: ComponentProcesses) -> EtcdctlClient:
    """Start etcd from its existing data, as a new cluster, or by joining a cluster.

    Raises:
        FatalError: etcd cannot start or join, or the bootstrap data conflicts.
    """
    paths.DB.mkdir(mode=0o700, parents=True, exist_ok=True)

    has_data = paths.ETCD_MEMBER.exists()
    if has_data:
        member = _existing_member(server)
    elif server.settings.server:
        member = _joining_member(server, children)
    else:
        member = _first_member(server)

    paths.RESET_FLAG.unlink(missing_ok=True)
    children.start("etcd", components.etcd_args(member, server.settings.etcd_arg))
    store = local_etcd()

    def is_ready() -> bool:
        # The membership is checked at every poll, because the other k3s server may start later than this one.
        if has_data and server.settings.server:
            _check_membership(server, member.name)
        return store.is_healthy()

    wait_for("etcd", is_ready, children)
    _save_bootstrap_if_missing(store, server.password)
    return store


def _first_member(server: DatastoreMember) -> components.EtcdStartup:
    log.info("Managed etcd cluster initializing")
    server.issue_certificates()

    name = _new_name(server.node)
    return components.EtcdStartup(name, server.address, f"{name}={server.peer_url}", new_cluster=True)


def _existing_member(server: DatastoreMember) -> components.EtcdStartup:
    name = paths.ETCD_NAME.read_text().strip()

    stored = read_bootstrap_offline(server.password)
    if stored is not None:
        reconcile_bootstrap(stored)
    server.issue_certificates()

    return components.EtcdStartup(name, server.address, f"{name}={server.peer_url}", new_cluster=False)


def _check_membership(server: DatastoreMember, name: str) -> None:
    """Raise ``FatalError`` if the cluster no longer lists this member, as after a reset on another k3s server."""
    try:
        client = api_clients.connect_supervisor(server.settings.server, server.settings.token, "server")
        members = _members(client)
    except (api_clients.SupervisorUnavailable, api_clients.SupervisorRejected):
        return  # all k3s servers may be starting at once

    if name not in {member.name for member in members}:
        listing = ", ".join(f"{member.name}={member.peer}" for member in members)
        raise FatalError(
            f"this server is not a member of the etcd cluster. Found [{listing}], expect: {name}={server.peer_url}. "
            f"Remove {paths.DB} and start again to join it."
        )


def _members(client: api_clients.SupervisorClient) -> list[EtcdPeer]:
    return [EtcdPeer(**entry) for entry in client.get("/db/info")]


def _joining_member(server: DatastoreMember, children: ComponentProcesses) -> components.EtcdStartup:
    if not server.settings.token:
        raise FatalError("K3S_TOKEN is required to join a cluster")

    deadline = time.monotonic() + _JOIN_TIMEOUT_SECONDS
    while True:
        try:
            client = api_clients.connect_supervisor(server.settings.server, server.settings.token, "server")
            reconcile_bootstrap(bootstrap.load(client.request("GET", "/v1-k3s/server-bootstrap")))
            server.issue_certificates()
            return _add_member(server, client)
        except (api_clients.SupervisorUnavailable, JoinDeferred) as error:
            if time.monotonic() > deadline:
                raise FatalError(f"failed to join the cluster: {error}") from error

            log.info(f"Waiting for the server to join: {error}")
            children.check()
            time.sleep(2.0)
        except api_clients.SupervisorRejected as error:
            raise FatalError(f"failed to validate the token with the server: {error}") from error


def _add_member(server: DatastoreMember, client: api_clients.SupervisorClient) -> components.EtcdStartup:
    """Add this k3s server to the etcd cluster as a learner. A running k3s server promotes it once it has started."""
    members = _members(client)
    for member in members:
        if member.node == server.node:
            raise FatalError(
                f"duplicate node name found, please use a unique name for this node (etcd member {member.name}); "
                "if this server lost its database, remove it first: kubectl delete node"
            )

    name = _new_name(server.node)

    # An earlier attempt may have added the member without starting it. Such a member has no name yet.
    was_added = any(not member.name and member.peer == server.peer_url for member in members)
    if not was_added:
        log.info(f"Adding member {name}={server.peer_url} to the etcd cluster")
        endpoint = members[0].peer.replace(f":{components.ETCD_PEER_PORT}", f":{components.ETCD_CLIENT_PORT}")
        try:
            EtcdctlClient(endpoint).add_learner(name, server.peer_url)
        except FatalError as error:
            # etcd allows one learner at a time, and none while a member is unhealthy.
            raise JoinDeferred(str(error)) from error

    all_members = initial_cluster(members, name, server.peer_url)
    return components.EtcdStartup(name, server.address, all_members, new_cluster=False)


def _new_name(node: str) -> str:
    """Choose a name for the node's etcd member, and record it for later starts."""
    name = f"{node}-{secrets.token_hex(4)}"

    paths.ETCD.mkdir(mode=0o700, parents=True, exist_ok=True)
    paths.ETCD_NAME.write_text(name)
    return name


def _save_bootstrap_if_missing(store: EtcdctlClient, password: str) -> None:
    if store.load_bundle(password) is None:
        store.save_bundle(password, bootstrap.read_from_disk(paths.SERVER))


def start_kine(server: DatastoreMember, kind: StorageBackend, children: ComponentProcesses) -> EtcdctlClient:
    """Start kine, which serves the etcd API from SQLite or an external database.

    Raises:
        FatalError: kine did not start, or the database belongs to another cluster.
    """
    paths.DB.mkdir(mode=0o700, parents=True, exist_ok=True)

    endpoint = server.settings.datastore_endpoint
    if kind is StorageBackend.SQLITE:
        endpoint = f"sqlite://{paths.SQLITE}?_journal=WAL&cache=shared&_busy_timeout=30000&_txlock=immediate"

    listen = f"unix://{paths.KINE_SOCKET}"
    paths.KINE_SOCKET.unlink(missing_ok=True)
    # The endpoint holds the database's password: it goes through the environment, where other users cannot see it.
    children.start("kine", [f"--listen-address={listen}", "--metrics-bind-address=0"], {"KINE_ENDPOINT": endpoint})

    return open_datastore(server, EtcdctlClient(listen), children)


def open_datastore(server: DatastoreMember, store: EtcdctlClient, children: ComponentProcesses) -> EtcdctlClient:
    """Wait for kine or an external etcd, and exchange the bootstrap data with it.

    Raises:
        FatalError: the datastore does not respond, or belongs to another cluster.
    """
    wait_for("the datastore", store.is_healthy, children)

    stored = store.load_bundle(server.password)
    if stored is not None:
        reconcile_bootstrap(stored)

    server.issue_certificates()
    _save_bootstrap_if_missing(store, server.password)
    return store


def check_reset(server: DatastoreMember) -> None:
    """Raise ``FatalError`` if k3s would refuse to begin a cluster reset."""
    if server.settings.server:
        raise FatalError(
            "cannot perform cluster-reset while server URL is set - remove server from configuration before resetting"
        )

    if snapshot := server.settings.cluster_reset_restore_path:
        if not server.settings.token and not paths.TOKEN.exists():
            raise FatalError(f"{paths.TOKEN} does not exist, please pass --token to complete the restoration")
        if not Path(snapshot).is_file():
            raise FatalError(f"etcd: snapshot path does not exist: {snapshot}")
    elif paths.RESET_FLAG.exists():
        raise FatalError(
            "Managed etcd cluster membership was previously reset, please remove the cluster-reset flag and start k3s "
            "normally. If you need to perform another cluster reset, you must first manually delete the "
            f"{paths.RESET_FLAG} file"
        )
    elif not paths.ETCD_MEMBER.exists():
        raise FatalError("cluster-reset is not possible: this server has no etcd database and no restore path is set")

    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", components.ETCD_CLIENT_PORT)) == 0:
            raise FatalError("cluster-reset is not possible: etcd is running; stop k3s first (address already in use)")


def reset_cluster(server: DatastoreMember) -> None:
    """Run ``k3s server --cluster-reset``: make this server the only member, optionally from a snapshot.

    Like k3s, it leaves ``db/reset-flag``, keeps the data that it replaces, does not bump the revision, and exits with
    status 0 even after an error (pkg/signals/signals.go).

    Raises:
        FatalError: the reset was refused before it began.
    """
    check_reset(server)

    try:
        _reset(server)
    except FatalError as error:
        outcome = str(error)
    else:
        outcome = _RESET_COMPLETE

    log.error(f'Shutdown request received: "{outcome}"')
    for number in range(_SHUTDOWN_LINES):
        log.info(f"Shutting down component {number} (k3s logs its shutdown after the outcome)")


def _reset(server: DatastoreMember) -> None:
    server.issue_certificates()
    write_token(server.password)

    paths.DB.mkdir(mode=0o700, parents=True, exist_ok=True)
    if server.settings.cluster_reset_restore_path:
        _restore_snapshot(server, Path(server.settings.cluster_reset_restore_path))
    paths.RESET_FLAG.touch(mode=0o600)

    # The temporary etcd runs on the real data here, and its --force-new-cluster removes all other members.
    with temporary_etcd(paths.ETCD, paths.ETCD_NAME.read_text().strip()) as store:
        stored = store.load_bundle(server.password)
        for member in store.members():
            if member.peer != server.peer_url:
                store.update_peer_url(member.id, server.peer_url)

    if stored is not None:
        _replace_bootstrap_files(stored)

    # The certificates and the full token depend on the CAs, which may just have been replaced.
    server.issue_certificates()
    write_token(server.password)


def _restore_snapshot(server: DatastoreMember, snapshot: Path) -> None:
    if paths.ETCD.exists():
        backup = paths.DB / f"etcd-old-{int(time.time())}"
        log.info(f"Pre-restore etcd database moved to {backup}")
        paths.ETCD.rename(backup)

    name = f"{server.node}-{secrets.token_hex(4)}"
    with _unzip_snapshot(snapshot) as plain:
        run(
            [
                paths.program("etcdutl"),
                "snapshot",
                "restore",
                str(plain),
                f"--data-dir={paths.ETCD}",
                f"--name={name}",
                f"--initial-cluster={name}={server.peer_url}",
                f"--initial-advertise-peer-urls={server.peer_url}",
            ],
            seconds=900.0,
        )

    paths.ETCD_NAME.write_text(name)


@contextmanager
def _unzip_snapshot(snapshot: Path) -> Iterator[Path]:
    if snapshot.suffix != ".zip":
        yield snapshot
        return

    with tempfile.TemporaryDirectory(dir=paths.DB, prefix="unpacked-") as directory, zipfile.ZipFile(snapshot) as file:
        yield Path(file.extract(file.namelist()[0], directory))


def _replace_bootstrap_files(stored: bootstrap.Bundle) -> None:
    if paths.TLS.exists():
        backup = paths.SERVER / f"tls-{int(time.time())}"
        log.info(f"Cluster reset: backing up certificates directory to {backup}")
        shutil.copytree(paths.TLS, backup)

    log.warning("Updating bootstrap data on disk from datastore")
    bootstrap.write_to_disk(stored, paths.SERVER)
