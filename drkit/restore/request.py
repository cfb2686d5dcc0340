"""The options of ``drkit restore``."""

from __future__ import annotations

import dataclasses
from datetime import datetime

LATEST = "latest"
FROM_BACKUP, KEEP_EXISTING = "backup", "existing"
_OBJECT_PREFIX = "manifests/"


@dataclasses.dataclass(frozen=True, kw_only=True)
class RestoreRequest:
    """The options of a restore. The plan carries this value to the steps, the journal and the report.

    Without ``replace``, ``switch_off`` or ``old_is_dead``, a restore refuses to start unless the old cluster is shown
    to be dead. ``drkit.restore.fencing`` has all decisions that depend on these three.

    Attributes:
        replace: power off the old servers first, and give their names to the new ones.
        switch_off: power off the old servers last, once the data is restored and verified.
        old_is_dead: neither check nor fence the old cluster.
        point: a recovery point id, or ``latest``.
        at: use the newest backup of each source at or before this time.
        only: source kinds and names. Entries that start with ``manifests/`` select individual objects.
        paths: the files and directories to restore from one volume, relative to its root.
        volumes: ``backup`` or ``existing``, whose data wins where both exist. By default a volume that outlived the
            cluster is reattached, and a file that differs in a running cluster stops the restore.
        from_vault: the only vault to read from, for the sources that are backed up to it.
        expect_points: recovery points that the vaults must list.
        mode: ``etcd``, ``manifests``, or empty to choose automatically.
        namespaces: pairs of old and new namespace names.
        expires: the expiry time of a rehearsal (RFC 3339, UTC); empty for a real restore.
        accept_incomplete: continue without missing sources or extensions, and with dumps if the WAL is unusable.
        accept_data_loss: start workloads even if their volumes have no backup; overwrite data that cannot be saved.
        strict: fail if PostgreSQL refuses any object of a database. Resuming with ``accept_incomplete`` lifts it.
    """

    replace: bool = False
    switch_off: bool = False
    old_is_dead: bool = False
    point: str = LATEST
    at: datetime | None = None
    only: tuple[str, ...] = ()
    paths: tuple[str, ...] = ()
    volumes: str = ""
    from_vault: str = ""
    expect_points: tuple[str, ...] = ()
    mode: str = ""
    namespaces: tuple[tuple[str, str], ...] = ()
    expires: str = ""
    accept_incomplete: bool = False
    accept_data_loss: bool = False
    strict: bool = False

    @property
    def is_rehearsal(self) -> bool:
        return bool(self.expires)

    @property
    def has_plan_options(self) -> bool:
        """Whether an option is given that determines the steps, which ``--resume`` cannot change."""
        options = (self.at, self.only, self.paths, self.volumes, self.mode, self.namespaces, self.replace, self.expires)
        return self.point != LATEST or any(options)

    @property
    def has_cluster_options(self) -> bool:
        """Whether an option is given that applies only to the restore of a cluster."""
        return any(
            (self.replace, self.old_is_dead, self.switch_off, self.volumes, self.mode, self.namespaces, self.expires)
        )

    @property
    def objects(self) -> tuple[str, ...]:
        """The individually requested objects, as ``NAMESPACE/KIND/NAME``."""
        return tuple(
            selector.removeprefix(_OBJECT_PREFIX) for selector in self.only if selector.startswith(_OBJECT_PREFIX)
        )

    @property
    def sources(self) -> tuple[str, ...]:
        """The requested source kinds and names, with object selectors reduced to ``manifests``."""
        names = ("manifests" if selector.startswith(_OBJECT_PREFIX) else selector for selector in self.only)
        return tuple(dict.fromkeys(names))

    def resumed_with(self, later: RestoreRequest) -> RestoreRequest:
        """Return this request plus the options given with ``--resume``, which apply to that attempt only."""
        return dataclasses.replace(
            self,
            old_is_dead=self.old_is_dead or later.old_is_dead,
            switch_off=self.switch_off or later.switch_off,
            strict=later.strict or (self.strict and not later.accept_incomplete),
            accept_incomplete=self.accept_incomplete or later.accept_incomplete,
            accept_data_loss=later.accept_data_loss,
        )
