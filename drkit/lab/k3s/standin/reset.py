"""``k3s server --cluster-reset``: make this server the only member again, of its own database or of a snapshot.

As k3s does, it leaves ``db/reset-flag`` behind, keeps what it replaces aside, and does not raise the revision.
"""

from __future__ import annotations

import secrets
import shutil
import socket
import tempfile
import time
import zipfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from . import bootstrap, components, datastore, log, paths
from .problem import Fatal
from .processes import run

if TYPE_CHECKING:
    from collections.abc import Iterator

_SHUTDOWN_LINES = 60
_REPAIRED = (
    "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now. "
    "Backup and delete ${datadir}/server/db on each peer etcd server and rejoin the nodes"
)


def check(server: datastore.Server) -> None:
    """Raise ``FatalError`` if k3s would refuse to begin a cluster reset."""
    if server.settings.server:
        raise Fatal(
            "cannot perform cluster-reset while server URL is set - remove server from configuration before resetting"
        )
    restore = server.settings.cluster_reset_restore_path
    if restore and not server.settings.token and not paths.TOKEN.exists():
        raise Fatal(f"{paths.TOKEN} does not exist, please pass --token to complete the restoration")
    if not restore and paths.RESET_FLAG.exists():
        raise Fatal(
            "Managed etcd cluster membership was previously reset, please remove the cluster-reset flag and start k3s "
            "normally. If you need to perform another cluster reset, you must first manually delete the "
            f"{paths.RESET_FLAG} file"
        )
    if restore and not Path(restore).is_file():
        raise Fatal(f"etcd: snapshot path does not exist: {restore}")
    if not restore and not (paths.ETCD / "member").exists():
        raise Fatal("cluster-reset is not possible: this server has no etcd database and no restore path is set")
    with socket.socket() as probe:
        if probe.connect_ex(("127.0.0.1", components.ETCD_CLIENT_PORT)) == 0:
            raise Fatal("cluster-reset is not possible: etcd is running; stop k3s first (address already in use)")


def perform(server: datastore.Server) -> None:
    """Run ``k3s server --cluster-reset``: make this server the only member, optionally from a snapshot.

    Like k3s, it leaves ``db/reset-flag``, keeps a copy of replaced data, does not bump the revision, and exits with
    status 0 even after an error (pkg/signals/signals.go).

    Raises:
        FatalError: the reset was refused before it began.
    """
    check(server)
    try:
        _reset(server)
    except Fatal as error:
        outcome = str(error)
    else:
        outcome = _REPAIRED
    log.error(f'Shutdown request received: "{outcome}"')
    for number in range(_SHUTDOWN_LINES):
        log.info(f"Shutting down component {number} (k3s logs its shutdown after the outcome)")


def _reset(server: datastore.Server) -> None:
    server.certificates()
    datastore.write_token(server.password)
    paths.DB.mkdir(mode=0o700, parents=True, exist_ok=True)
    if server.settings.cluster_reset_restore_path:
        _restore(server, Path(server.settings.cluster_reset_restore_path))
    paths.RESET_FLAG.touch(mode=0o600)
    with datastore.scratch_member(paths.ETCD, paths.ETCD_NAME.read_text().strip()) as store:
        stored = store.load_bundle(server.password)
        for member in store.members():
            if member.peer != server.peer:
                store.move(member.number, server.peer)
    if stored is not None:
        _replace_identity(stored)
    server.certificates()
    datastore.write_token(server.password)


def _restore(server: datastore.Server, snapshot: Path) -> None:
    if paths.ETCD.exists():
        backup = paths.DB / f"etcd-old-{int(time.time())}"
        log.info(f"Pre-restore etcd database moved to {backup}")
        paths.ETCD.rename(backup)
    name = f"{server.node}-{secrets.token_hex(4)}"
    with _unpacked(snapshot) as plain:
        run(
            [
                paths.program("etcdutl"),
                "snapshot",
                "restore",
                str(plain),
                f"--data-dir={paths.ETCD}",
                f"--name={name}",
                f"--initial-cluster={name}={server.peer}",
                f"--initial-advertise-peer-urls={server.peer}",
            ],
            seconds=900.0,
        )
    paths.ETCD_NAME.write_text(name)


@contextmanager
def _unpacked(snapshot: Path) -> Iterator[Path]:
    if snapshot.suffix != ".zip":
        yield snapshot
        return
    with tempfile.TemporaryDirectory(dir=paths.DB, prefix="unpacked-") as directory, zipfile.ZipFile(snapshot) as file:
        yield Path(file.extract(file.namelist()[0], directory))


def _replace_identity(stored: bootstrap.Bundle) -> None:
    if paths.TLS.exists():
        backup = paths.SERVER / f"tls-{int(time.time())}"
        log.info(f"Cluster reset: backing up certificates directory to {backup}")
        shutil.copytree(paths.TLS, backup)
    log.warning("Updating bootstrap data on disk from datastore")
    bootstrap.write_to_disk(stored, paths.SERVER)
