"""Restoring the k3s datastore (etcd, SQLite or PostgreSQL) and starting the first k3s server on it.

A rebuild calls one of the ``restore_*`` functions, then ``start_api_only`` to remove the old nodes' objects, and then
``start_all_components``. Before anything is wiped, ``require_marker`` checks that this restore has claimed the machine.

A restore can be interrupted at any time, so the machine itself records whether its datastore is complete. The record is
a *stamp*: a file that names the restore and the archive, and is written last. A resumed restore that finds the stamp
leaves the datastore alone.

Embedded etcd is restored by a *reset*, which is a run of k3s with ``cluster-reset``. Its success is hard to tell: k3s
writes ``reset-flag`` before the reset completes, and may exit with status 0 after an error (pkg/signals/signals.go). So
systemd runs the reset as a oneshot unit, and writes the stamp only if that invocation also logged its success. Without
the stamp, a resumed restore stops k3s, removes everything that a reset creates, and resets again.
"""

from __future__ import annotations

import json
import logging
import shlex
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from drkit.cluster import k3s
from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.base import Node, send_command
from drkit.cluster.sql.session import quote_identifier
from drkit.common.errors import RestoreFailed, TargetNotEmpty, WrongKey
from drkit.restore.rebuild import install_k3s
from drkit.sources.k3s.datastore.external import tunnel_to_postgresql
from drkit.sources.postgres import system_catalog
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.restore.staging_database import database_exists
from drkit.sources.postgres.restore.target_database import database_session, maintenance_session
from drkit.sources.postgres.stored_dump import open_stored_dump
from drkit.sources.postgres.system_catalog import server_major
from drkit.sources.volumes.direct_reads import NodeFeed
from drkit.steps.base import StepCall
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry

DONE_STAMP = "/etc/drkit/restore-datastore"
"""Written once the datastore is restored: ``<restore id> <SHA-256>``, then the address of an external one."""
STARTED_STAMP = "/etc/drkit/restore-datastore-started"
"""Written with the same content before an external datastore is loaded."""
_PENDING_STAMP = "/run/drkit-datastore"
"""Becomes ``DONE_STAMP`` when ``_CHECK_SCRIPT`` confirms the reset."""
_CHECK_PATH = "/run/drkit-reset-check"
_RESET_DROP_IN_PATH = "/run/systemd/system/k3s.service.d/zz-drkit-reset.conf"
_RESTART_FLAG = "/etc/drkit/restore-start-due"
"""Exists from the removal of ``_API_ONLY_CONFIG`` until k3s has been restarted without it."""

_BLOCK_BYTES = 256 * 1024
_RESET_SECONDS = 1800.0
_START_SECONDS = 900.0
_WRONG_TOKEN_MESSAGES = ("encrypted with different token", "message authentication failed")
"""What k3s logs if its token does not decrypt the bootstrap data."""

_RESET_DROP_IN = f"""[Service]
Type=oneshot
RemainAfterExit=no
Restart=no
TimeoutStartSec={_RESET_SECONDS:.0f}
ExecStartPost=/bin/sh {_CHECK_PATH}
StandardOutput=journal
StandardError=journal
LogLevelMax=debug
LogRateLimitIntervalSec=0
"""

# The script tries several times, because journald may not have read the last lines of k3s yet.
# $flag: the path of reset-flag.
_CHECK_SCRIPT = f"""
for attempt in 1 2 3 4 5; do
    journalctl --sync
    if [ -e "$flag" ] && journalctl --output=cat --no-pager "_SYSTEMD_INVOCATION_ID=$INVOCATION_ID" |
        grep -q 'cluster membership has been reset'; then exec cp {_PENDING_STAMP} {DONE_STAMP}; fi
    sleep 1
done
echo 'k3s exited without reporting a successful reset' >&2
exit 1
"""

# Remove the stamp too: a reset that outlived its drkit process may have written it since it was checked.
# $1: the server directory of k3s.
_WIPE_SCRIPT = f"""
systemctl stop k3s
rm -f -- {DONE_STAMP}
rm -rf -- "$1"/db/etcd "$1"/db/etcd-old-* "$1"/db/etcd-tmp-* "$1"/db/reset-flag "$1"/tls "$1"/tls-* "$1"/cred
rm -f -- "$1"/db/state.db "$1"/db/state.db-* "$1"/*.drkit-?????? "$1"/db/*.drkit-??????
mkdir -p "$1/db" && chmod 700 "$1" "$1/db"
"""

# The datastore is moved, because a full disk may be what has damaged it. The snapshots of k3s stay in their place.
# k3s is disabled, because it would start a new cluster after a reboot. No directory is used twice: a later one gets a
# number. $1: the server directory of k3s, $2: the directory for the previous state, which the script prints.
_SET_ASIDE_SCRIPT = """
systemctl disable --quiet --now k3s || exit 1
[ ! -e "$2" ] || [ -e "$1/db/etcd" ] || [ -e "$1/db/state.db" ] || exit 0

aside=$2 number=1
while [ -e "$aside" ]; do
    number=$((number + 1))
    aside=$2.$number
done
mkdir -m 700 "$aside" || exit 1

for path in "$1/tls" "$1/cred" "$1/token" "$1/manifests" /etc/rancher/k3s; do
    [ ! -e "$path" ] || cp -a -- "$path" "$aside/" || exit 1
done
for path in "$1"/db/etcd "$1"/db/state.db*; do
    [ ! -e "$path" ] || mv -- "$path" "$aside/" || exit 1
done
sync
echo "$aside"
"""

# k3s refuses a reset while the flag of an earlier one exists.
# $1: the server directory of k3s, which has no datastore; $2: a directory with a previous state.
_COPY_BACK_SCRIPT = f"""
rm -f -- "$1/db/reset-flag" {DONE_STAMP}
for path in "$2"/etcd "$2"/state.db*; do
    [ ! -e "$path" ] || cp -a -- "$path" "$1/db/" || exit 1
done
for name in tls cred token manifests; do
    [ ! -e "$2/$name" ] || {{ rm -rf -- "${{1:?}}/$name" && cp -a -- "$2/$name" "$1/"; }} || exit 1
done
[ ! -e "$2/k3s" ] || {{ rm -rf /etc/rancher/k3s && cp -a -- "$2/k3s" /etc/rancher/; }} || exit 1
sync
"""

# The arguments are further files to remove.
_RESET_CLEANUP_SCRIPT = f'rm -f -- {_RESET_DROP_IN_PATH} {_CHECK_PATH} {_PENDING_STAMP} "$@" && systemctl daemon-reload'
_CHECKSUM_SCRIPT = '[ -f "$1" ] && sha256sum "$1" | cut -d " " -f 1 || true'

_API_ONLY_CONFIG = (
    "disable-scheduler: true\n"
    "disable-controller-manager: true\n"
    "disable-agent: true\n"
    # Webhooks are served by pods, and none is running, so they would block changes.
    "kube-apiserver-arg+:\n"
    "- disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook\n"
)

# $1: the file with _API_ONLY_CONFIG.
_FULL_START_SCRIPT = f"""
if [ -e "$1" ]; then mv -f "$1" {_RESTART_FLAG} && sync; fi
systemctl daemon-reload
if [ -e {_RESTART_FLAG} ] || ! systemctl is-active --quiet k3s; then
    # systemd retries a failed start; the second command waits for that attempt.
    systemctl enable --quiet k3s && {{ systemctl restart k3s || systemctl start k3s; }} || exit 1
fi
rm -f {_RESTART_FLAG}
"""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DatastoreArchive:
    """The backup of the datastore and the vault that holds it."""

    vault: Vault
    source: SourceEntry
    step: StepCall | None = None
    """The step whose source is the datastore. With it, a node reads a large archive from the vault itself."""

    def stamp(self, restore_id: str) -> bytes:
        """Return the content of the stamp files."""
        return f"{restore_id} {self.source.sha256}\n".encode()


def temporary_config_path(settings: K3sSettings, purpose: str) -> str:
    """Return the path of a temporary k3s drop-in file that overrides all others."""
    return f"{settings.config}.d/zzzzzzzz-drkit-{purpose}.yaml"


def snapshot_path(settings: K3sSettings) -> str:
    """Return the path to which the snapshot is uploaded on the k3s server."""
    return f"{settings.server_directory}/drkit-snapshot"


def restore_etcd(node: Node, settings: K3sSettings, archive: DatastoreArchive, restore_id: str, *, token: str) -> None:
    """Reset the k3s server's embedded etcd to the snapshot, with this server as the only member.

    Args:
        node: the first k3s server. Its files are in place and k3s has not run on it yet.
        token: the cluster token. A reset does not read ``server/token``: it generates a token if none is configured.

    Raises:
        WrongKey: the snapshot was taken with a different token.
        RestoreFailed: the reset failed.
        VerificationFailed: the archive does not match its checksum.
    """
    install_k3s.require_marker(node, restore_id)
    stamp = archive.stamp(restore_id)

    if not _is_restored(node, stamp):
        install_k3s.run_script(node, _WIPE_SCRIPT, settings.server_directory)
        _ensure_snapshot(node, settings, archive)
        _reset_etcd(node, settings, stamp, token, snapshot=snapshot_path(settings))

    drop_in = temporary_config_path(settings, "reset")
    install_k3s.run_script(node, _RESET_CLEANUP_SCRIPT, drop_in, snapshot_path(settings))


def reset_membership(node: Node, settings: K3sSettings, restore_id: str, *, token: str) -> None:
    """Make a k3s server the only member of its etcd, with the data that it has. It must have no ``server`` setting.

    Source: docs.k3s.io/cli/etcd-snapshot, "Restoring Snapshots". Without a path, a reset restores nothing.
    """
    if not has_restored_datastore(node, restore_id):
        _reset_etcd(node, settings, f"{restore_id} own data\n".encode(), token, snapshot="")

    install_k3s.run_script(node, _RESET_CLEANUP_SCRIPT, temporary_config_path(settings, "reset"))


def has_restored_datastore(node: Node, restore_id: str) -> bool:
    """Return whether this restore has completely restored or reset a k3s server's datastore."""
    return (node.read(DONE_STAMP) or b"").startswith(f"{restore_id} ".encode())


def previous_datastore(settings: K3sSettings, restore_id: str) -> str:
    """Return the directory that gets the datastore which a k3s server had before a restore."""
    return f"{settings.server_directory}-before-{restore_id}"


def set_datastore_aside(node: Node, settings: K3sSettings, restore_id: str) -> str:
    """Disable k3s, move its datastore away, and return the new directory, which also has a copy of its configuration.

    The result is empty if that was done before, and there is no datastore again.
    """
    arguments = (settings.server_directory, previous_datastore(settings, restore_id))

    return install_k3s.run_script(node, _SET_ASIDE_SCRIPT, *arguments, deadline=_RESET_SECONDS).strip()


def copy_datastore_back(node: Node, settings: K3sSettings, directory: str) -> None:
    """Give a k3s server a copy of a state that was set aside. Set its present one aside first."""
    install_k3s.run_script(node, _COPY_BACK_SCRIPT, settings.server_directory, directory, deadline=_RESET_SECONDS)


def _is_restored(node: Node, stamp: bytes) -> bool:
    if node.read(DONE_STAMP) != stamp:
        return False

    _log.info("keeping the datastore of %s: an earlier attempt has restored it", node.name)
    return True


def _ensure_snapshot(node: Node, settings: K3sSettings, archive: DatastoreArchive) -> None:
    path = snapshot_path(settings)
    checksum_on_node = install_k3s.run_script(node, _CHECKSUM_SCRIPT, path).strip()

    if checksum_on_node == archive.source.sha256:
        _log.info("not uploading the snapshot: %s already has it", node.name)
    else:
        upload_archive(node, path, archive)


def _reset_etcd(node: Node, settings: K3sSettings, stamp: bytes, token: str, *, snapshot: str) -> None:
    """Run the reset, and check that it has written the stamp. The snapshot stays, in case of another attempt."""
    node.write(_PENDING_STAMP, stamp, mode=0o600)
    install_k3s.write_private_files(node, _reset_files(settings, token, snapshot))

    try:
        install_k3s.start_unit(node, k3s.SERVER_UNIT, deadline=_RESET_SECONDS)
    except RestoreFailed as error:
        if _k3s_rejected_token(error):
            raise WrongKey(
                f"{node.name}: the token does not decrypt the snapshot, which was taken with a different token",
                "choose a backup whose server-files and datastore are from the same backup run",
            ) from error
        raise
    finally:
        install_k3s.run_script(node, _RESET_CLEANUP_SCRIPT, temporary_config_path(settings, "reset"))

    if node.read(DONE_STAMP) != stamp:
        unit_log = install_k3s.read_unit_log(node, "k3s")
        raise RestoreFailed(f"{node.name}: k3s did not confirm the snapshot restore\n{unit_log}")


def _k3s_rejected_token(error: RestoreFailed) -> bool:
    """Search the log of k3s, which an error of ``start_unit`` includes."""
    return any(phrase in error.message for phrase in _WRONG_TOKEN_MESSAGES)


def _reset_files(settings: K3sSettings, token: str, snapshot: str) -> dict[str, str]:
    """Return the files, by path, that turn the next start of k3s into a reset."""
    options = {
        "cluster-reset": True,
        "cluster-reset-restore-path": snapshot,
        "token": token.strip(),
        "etcd-s3": False,
        # With a log file configured, the journal would stay empty.
        "alsologtostderr": True,
    }
    config = "".join(f"{key}: {json.dumps(value)}\n" for key, value in options.items())

    flag = shlex.quote(f"{settings.database_directory}/reset-flag")
    return {
        temporary_config_path(settings, "reset"): config,
        _RESET_DROP_IN_PATH: _RESET_DROP_IN,
        _CHECK_PATH: f"flag={flag}{_CHECK_SCRIPT}",
    }


def restore_sqlite(node: Node, settings: K3sSettings, archive: DatastoreArchive, restore_id: str) -> None:
    """Replace the k3s server's datastore with the SQLite database, unless an earlier attempt has done so.

    This stops k3s, and deletes its directories ``tls`` and ``cred``, which k3s restores from the datastore.
    """
    install_k3s.require_marker(node, restore_id)
    stamp = archive.stamp(restore_id)
    if _is_restored(node, stamp):
        return

    install_k3s.run_script(node, _WIPE_SCRIPT, settings.server_directory)
    upload_archive(node, f"{settings.database_directory}/state.db", archive)
    node.write(DONE_STAMP, stamp, mode=0o600)


def upload_archive(node: Node, path: str, archive: DatastoreArchive) -> None:
    """Write the archive to a file that only root can read, and verify it there.

    Raises:
        VerificationFailed: the archive does not match its checksum.
    """
    source = archive.source
    if archive.step and (feed := NodeFeed.on(archive.step, node)):
        feed.pipe(send_command(path, size=source.size, sha256=source.sha256, mode=0o600))
        return

    with open_checked(archive.vault, source) as reader:
        blocks = iter(lambda: reader.read(_BLOCK_BYTES), b"")
        node.send(path, blocks, size=source.size, sha256=source.sha256, mode=0o600)


def restore_postgresql(
    node: Node, settings: K3sSettings, archive: DatastoreArchive, restore_id: str, bin_dirs: tuple[Path, ...] = ()
) -> None:
    """Load the dump into the external PostgreSQL datastore, connecting through the k3s server.

    Raises:
        TargetNotEmpty: the ``kine`` table exists and was not loaded by this restore.
        PreflightFailed: the database is unreachable.
    """
    install_k3s.require_marker(node, restore_id)

    # The endpoint may change between attempts, and a stamp is only valid for one database.
    _, _, without_credentials = settings.endpoint.rpartition("@")
    database_address, _, _ = without_credentials.partition("?")
    stamp = archive.stamp(restore_id) + database_address.encode()
    if _is_restored(node, stamp):
        return

    with ExitStack() as stack:
        server = NetworkDatabase(tunnel_to_postgresql(stack, node, settings), bin_dirs)
        was_started = node.read(STARTED_STAMP) == stamp
        _ensure_database(server)

        if not _has_kine_table(server):
            node.write(STARTED_STAMP, stamp, mode=0o600)
            _load(server, archive)
        elif was_started:
            # The load is a single transaction, so the table is complete.
            _log.info("keeping the table kine: an earlier attempt has loaded it")
        else:
            raise TargetNotEmpty(
                f"{server.display_name} already holds a cluster's objects (table kine); nothing was changed",
                "set datastore_endpoint of the target in drkit.yaml to an empty database",
            )

    node.write(DONE_STAMP, stamp, mode=0o600)


def _ensure_database(server: NetworkDatabase) -> None:
    with maintenance_session(server) as session:
        if not database_exists(session, server.database):
            session.execute(f"create database {quote_identifier(server.database)}")


def _has_kine_table(server: NetworkDatabase) -> bool:
    """Return whether the database has the table in which k3s stores all objects."""
    with database_session(server) as session:
        return system_catalog.find_table(session, "kine") is not None


def _load(server: NetworkDatabase, archive: DatastoreArchive) -> None:
    with database_session(server) as session:
        major = max(programs.client_major(DumpDetails.of(archive.source)), server_major(session))

    with open_stored_dump(archive.vault, archive.source, None) as dump:
        # The table must belong to the role that k3s connects as, regardless of its original owner.
        options = ("--no-owner", "--no-privileges", "--no-comments", "--no-tablespaces")
        dump.run_atomically(server.pg_restore(major), dump.toc.entries, *options)


def start_api_only(node: Node, settings: K3sSettings) -> None:
    """Start only the API server: no scheduler, controllers, kubelet or admission webhooks.

    Raises:
        RestoreFailed: k3s did not start.
        WrongKey: the token does not decrypt the datastore.
    """
    drop_in = temporary_config_path(settings, "first-start")
    if node.read(drop_in) != _API_ONLY_CONFIG.encode():
        install_k3s.write_private_files(node, {drop_in: _API_ONLY_CONFIG})
        # A k3s that is already running would not read the new file.
        install_k3s.run_script(node, "systemctl stop k3s")

    try:
        install_k3s.start_unit(node, k3s.SERVER_UNIT, deadline=_START_SECONDS)
    except RestoreFailed as error:
        if _k3s_rejected_token(error):
            raise WrongKey(f"{node.name}: the token does not decrypt the datastore") from error
        raise


def start_all_components(node: Node, settings: K3sSettings) -> None:
    """Enable k3s on the first k3s server and restart it with all components.

    The restart ensures that no watch survives from before the stale objects were removed.

    Raises:
        RestoreFailed: k3s did not start.
    """
    drop_in = temporary_config_path(settings, "first-start")

    try:
        install_k3s.run_script(node, _FULL_START_SCRIPT, drop_in, deadline=_START_SECONDS)
    except RestoreFailed as error:
        unit_log = install_k3s.read_unit_log(node, "k3s")
        raise RestoreFailed(f"{error.message}\n{unit_log}") from error
