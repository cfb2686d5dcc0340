"""Restoring the k3s datastore (etcd, SQLite or PostgreSQL) and starting the first server on it.

k3s writes ``reset-flag`` before an etcd reset completes, and may exit with status 0 after an error
(pkg/signals/signals.go). So systemd runs the reset as a oneshot unit and writes a stamp file only if that invocation
also logged its success. A resumed restore that finds the stamp does nothing. Otherwise it stops k3s, removes everything
that a reset creates, and resets again.
"""

from __future__ import annotations

import json
import shlex
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.cluster import k3s
from drkit.datastore import postgresql
from drkit.errors import RestoreFailed, TargetNotEmpty, WrongKey
from drkit.postgres import catalog, load, programs
from drkit.postgres.access import ByDsn
from drkit.postgres.quoting import identifier
from drkit.restore import aside, target
from drkit.restore.etcd import machine
from drkit.restore.stream import feed, open_checked
from drkit.restore.target import connected, maintenance
from drkit.sink import Sink

if TYPE_CHECKING:
    from pathlib import Path

    from drkit.cluster.k3s import Settings
    from drkit.cluster.node import Node
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.etcd.values import File
    from drkit.vault.port import Vault

NOTE = "/etc/drkit/restore-datastore"
"""Written once the datastore is restored: ``<restore id> <SHA-256>``."""
BEGUN = "/etc/drkit/restore-datastore-begun"
"""Written with the same content before an external datastore is loaded."""
_NOTED = "/run/drkit-datastore"
_CHECK = "/run/drkit-reset-check"
_RUN_DROP_IN = "/run/systemd/system/k3s.service.d/zz-drkit-reset.conf"
_DUE = "/etc/drkit/restore-start-due"
_BLOCK = 256 * 1024
_RESET_SECONDS = 1800.0
_START_SECONDS = 900.0
_DIFFERENT_TOKEN = ("encrypted with different token", "message authentication failed")

_RESET_DROP_IN = f"""[Service]
Type=oneshot
RemainAfterExit=no
Restart=no
TimeoutStartSec={_RESET_SECONDS:.0f}
ExecStartPost=/bin/sh {_CHECK}
StandardOutput=journal
StandardError=journal
LogLevelMax=debug
LogRateLimitIntervalSec=0
"""
# journald may not have read the last lines of k3s yet.
_CHECK_SCRIPT = f"""
for attempt in 1 2 3 4 5; do
    journalctl --sync
    if [ -e "$flag" ] && journalctl --output=cat --no-pager "_SYSTEMD_INVOCATION_ID=$INVOCATION_ID" |
        grep -q 'cluster membership has been reset'; then exec cp {_NOTED} {NOTE}; fi
    sleep 1
done
echo 'k3s exited without reporting a successful reset' >&2
exit 1
"""
# Remove the stamp too: a reset that outlived its drkit process may have written it since it was checked.
_CLEAN = f"""
systemctl stop k3s
rm -f -- {NOTE}
rm -rf -- "$1"/db/etcd "$1"/db/etcd-old-* "$1"/db/etcd-tmp-* "$1"/db/reset-flag "$1"/tls "$1"/tls-* "$1"/cred
rm -f -- "$1"/db/state.db "$1"/db/state.db-* "$1"/*.drkit-?????? "$1"/db/*.drkit-??????
mkdir -p "$1/db" && chmod 700 "$1" "$1/db"
"""
_UNDO_RESET = f'rm -f -- {_RUN_DROP_IN} {_CHECK} {_NOTED} "$@" && systemctl daemon-reload'
_IS_THERE = '[ -f "$1" ] && sha256sum "$1" | cut -d " " -f 1 || true'
_WHOLE_START = f"""
if [ -e "$1" ]; then mv -f "$1" {_DUE} && sync; fi
systemctl daemon-reload
if [ -e {_DUE} ] || ! systemctl is-active --quiet k3s; then
    # systemd retries a failed start; the second command waits for that attempt.
    systemctl enable --quiet k3s && {{ systemctl restart k3s || systemctl start k3s; }} || exit 1
fi
rm -f {_DUE}
"""


@dataclass(frozen=True)
class Archive:
    """The backup of the datastore and the vault that holds it."""

    vault: Vault
    source: SourceEntry

    def note(self, restore: str) -> bytes:
        """Return the content of the stamp files."""
        return f"{restore} {self.source.sha256}\n".encode()


def once(settings: Settings, what: str) -> str:
    """Return the path of a temporary k3s drop-in file that overrides all others."""
    return f"{settings.config}.d/zzzzzzzz-drkit-{what}.yaml"


def snapshot_path(settings: Settings) -> str:
    """Return the path to which the snapshot is uploaded on the server."""
    return f"{settings.server_directory}/drkit-snapshot"


def restore_etcd(node: Node, settings: Settings, archive: Archive, restore: str, *, token: str) -> None:
    """Reset the server's embedded etcd to the snapshot, with this server as the only member.

    Args:
        node: the first server. Its files are in place and k3s has not run on it yet.
        token: the cluster token. A reset does not read ``server/token``: it generates a token if none is configured.

    Raises:
        WrongKey: the snapshot was taken with a different token.
        RestoreFailed: the reset failed.
        VerificationFailed: the archive does not match its checksum.
    """
    machine.see_mark(node, restore)
    stamp = archive.note(restore)
    path, drop_in = snapshot_path(settings), once(settings, "reset")
    if node.read(NOTE) == stamp:
        machine.shell(node, _UNDO_RESET, drop_in, path)
        return
    machine.shell(node, _CLEAN, settings.server_directory)
    if machine.shell(node, _IS_THERE, path).strip() != archive.source.sha256:
        _send(node, path, archive)
    node.write(_NOTED, stamp, mode=0o600)
    machine.shell(node, machine.PUT, stdin=machine.packed(_reset_files(settings, token)))
    try:
        machine.start(node, k3s.SERVER_UNIT, deadline=_RESET_SECONDS)
    except RestoreFailed as error:
        if any(phrase in error.message for phrase in _DIFFERENT_TOKEN):
            raise WrongKey(
                f"{node.name}: the token does not decrypt the snapshot, which was taken with a different token",
                "choose a recovery point whose server-files and datastore are from the same backup run",
            ) from error
        raise
    finally:
        machine.shell(node, _UNDO_RESET, drop_in)
    if node.read(NOTE) != stamp:
        raise RestoreFailed(f"{node.name}: k3s did not confirm the snapshot restore\n{machine.log(node, 'k3s')}")
    machine.shell(node, _UNDO_RESET, drop_in, path)


def _reset_files(settings: Settings, token: str) -> dict[str, File]:
    options = {
        "cluster-reset": True,
        "cluster-reset-restore-path": snapshot_path(settings),
        "token": token.strip(),
        "etcd-s3": False,
        # With a log file configured, the journal would stay empty.
        "alsologtostderr": True,
    }
    flag = shlex.quote(f"{settings.database_directory}/reset-flag")
    texts = {
        once(settings, "reset"): "".join(f"{key}: {json.dumps(value)}\n" for key, value in options.items()),
        _RUN_DROP_IN: _RESET_DROP_IN,
        _CHECK: f"flag={flag}{_CHECK_SCRIPT}",
    }
    return {path: machine.as_file(text) for path, text in texts.items()}


def restore_sqlite(node: Node, settings: Settings, archive: Archive, restore: str) -> None:
    """Upload the SQLite database to the server, unless an earlier attempt has done so."""
    machine.see_mark(node, restore)
    if node.read(NOTE) == archive.note(restore):
        return
    machine.shell(node, _CLEAN, settings.server_directory)
    _send(node, f"{settings.database_directory}/state.db", archive)
    node.write(NOTE, archive.note(restore), mode=0o600)


def _send(node: Node, path: str, archive: Archive) -> None:
    source = archive.source
    with open_checked(archive.vault, source) as reader:
        node.send(path, iter(lambda: reader.read(_BLOCK), b""), size=source.size, sha256=source.sha256, mode=0o600)


def restore_postgresql(
    node: Node, settings: Settings, archive: Archive, restore: str, bin_dirs: tuple[Path, ...] = ()
) -> None:
    """Load the dump into the external PostgreSQL datastore, connecting through the server.

    Raises:
        TargetNotEmpty: the ``kine`` table exists and was not loaded by this restore.
        PreflightFailed: the database is unreachable.
    """
    machine.see_mark(node, restore)
    stamp = archive.note(restore)
    if node.read(NOTE) == stamp:
        return
    with ExitStack() as stack:
        server = ByDsn(postgresql.reached(stack, node, settings), None, bin_dirs)
        started = node.read(BEGUN) == stamp
        if not _has_objects(server):
            node.write(BEGUN, stamp, mode=0o600)
            _load(server, archive)
        elif not started:
            raise TargetNotEmpty(
                f"{server.shown} already holds a cluster's objects (table kine); nothing was changed",
                "point the target's datastore-endpoint to an empty database",
            )
        # Otherwise an earlier attempt loaded the table in a single transaction, so it is complete.
    node.write(NOTE, stamp, mode=0o600)


def _has_objects(server: ByDsn) -> bool:
    """Create the database if it is missing, and return whether it has the ``kine`` table."""
    with maintenance(server) as session:
        if not aside.exists(session, server.database):
            session.execute(f"create database {identifier(server.database)}")
    with connected(server) as session:
        return catalog.find_table(session, "kine") is not None


def _load(server: ByDsn, archive: Archive) -> None:
    major = int(str(archive.source.details["versions"]["postgresql"]).partition(".")[0])
    with connected(server) as session:
        major = max(major, target.major_of(session))
    # The table must belong to the role that k3s connects as, regardless of its original owner.
    options = ["--single-transaction", "--no-owner", "--no-privileges"]
    with load.session(server.dsn) as (env, descriptors):
        program = programs.client("pg_restore", major, server.bin_dirs)
        sink = Sink(load.arguments([program], server.database, options), env, descriptors)
    try:
        feed(archive.vault, archive.source, sink.write)
        sink.finish()
    finally:
        sink.stop()


def by_hand(settings: Settings, snapshot: str) -> str:
    """Return instructions for restoring an external etcd, which drkit does not do itself.

    Args:
        snapshot: the path of the extracted snapshot (``drkit restore --only datastore --into DIR``).
    """
    endpoints = [endpoint.strip() for endpoint in settings.endpoint.split(",") if endpoint.strip()]
    hosts = [endpoint.partition("//")[2].rpartition(":")[0] for endpoint in endpoints]
    members = ",".join(f"etcd{number}=https://{host}:2380" for number, host in enumerate(hosts, 1))
    lines = [
        "The k3s datastore is an external etcd. Stop all members, then run on each of them as root:"
    ]
    for number, host in enumerate(hosts, 1):
        lines.append(f"  # on {host}, with a copy of {snapshot}")
        lines.append("  mv /var/lib/etcd /var/lib/etcd-old")
        lines.append(
            f"  etcdutl snapshot restore {shlex.quote(snapshot)} --data-dir=/var/lib/etcd --name=etcd{number}"
            f" --initial-cluster={members} --initial-advertise-peer-urls=https://{host}:2380"
            " --bump-revision=1000000000 --mark-compacted"
        )
    lines.append("Start all members and check their health:")
    tls_files = {"cacert": settings.cafile, "cert": settings.certfile, "key": settings.keyfile}
    options = [f"--{option}={path}" for option, path in tls_files.items() if path]
    lines.append("  " + " ".join(["etcdctl", *options, f"--endpoints={','.join(endpoints)}", "endpoint health"]))
    lines.append("Then: drkit restore … --resume")
    return "\n".join(lines)


def wake(node: Node, settings: Settings) -> None:
    """Start only the API server: no scheduler, controllers, kubelet or admission webhooks.

    Raises:
        RestoreFailed: k3s did not start.
        WrongKey: the token does not decrypt the datastore.
    """
    text = (
        "disable-scheduler: true\ndisable-controller-manager: true\ndisable-agent: true\n"
        # Webhooks are served by pods, and none is running, so they would block changes.
        "kube-apiserver-arg+:\n"
        "- disable-admission-plugins=MutatingAdmissionWebhook,ValidatingAdmissionWebhook\n"
    )
    path = once(settings, "first-start")
    if node.read(path) != text.encode():
        machine.shell(node, machine.PUT, stdin=machine.packed({path: machine.as_file(text)}))
        machine.shell(node, "systemctl stop k3s")
    try:
        machine.start(node, k3s.SERVER_UNIT, deadline=_START_SECONDS)
    except RestoreFailed as error:
        if any(phrase in error.message for phrase in _DIFFERENT_TOKEN):
            raise WrongKey(f"{node.name}: the token does not decrypt the datastore") from error
        raise


def start_whole(node: Node, settings: Settings) -> None:
    """Enable k3s on the first server and restart it with all components.

    The restart ensures that no watch survives from before the stale objects were removed.

    Raises:
        RestoreFailed: k3s did not start.
    """
    try:
        machine.shell(node, _WHOLE_START, once(settings, "first-start"), deadline=_START_SECONDS)
    except RestoreFailed as error:
        raise RestoreFailed(f"{error.message}\n{machine.log(node, 'k3s')}") from error
