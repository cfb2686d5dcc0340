"""The applications that a backup has found, and how each part of their data is protected.

An *application* is a namespace with its public names, volumes and databases. Every backup of the cluster takes this
inventory again, and stores it in its descriptor. ``drkit init``, ``drkit status`` and the console all show this model.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

from drkit.common.values import Value

RELEASED_VOLUME = "released volume"
"""The ``DataItem.type`` of a PersistentVolume whose claim was deleted."""


class Protection(StrEnum):
    """What a backup does about one part of an application's data."""

    FILES = "files"
    DUMP = "dump"
    REPLICA = "replica"
    """It is a copy of a database that is dumped elsewhere."""
    NO_DUMP = "no dump"
    """It is a database that cannot be dumped. Only the files of its volume are backed up."""
    SKIPPED = "skipped"
    """An exception leaves it out, or it is not meant to last."""
    NOT_COVERED = "not covered"
    """No backup has it, and the user has not left it out. That is a risk."""


class DataItem(Value):
    """A volume, a database, or data outside the cluster."""

    type: str
    """Such as ``claim``, ``hostPath``, ``PostgreSQL`` or ``bucket``."""
    name: str
    protection: Protection
    volume: str = ""
    """For a volume, the name that the settings for volumes use: ``shop/data``."""
    used_by: tuple[str, ...] = ()
    """For a volume that is not covered, the workloads that mount it, such as ``StatefulSet/name``."""
    source: str = ""
    """The source that backs it up, or the start of their names: ``volumes/shop/data``, ``database/shop/db``."""
    parts: tuple[str, ...] = ()
    """For a database, the names of the sources of its dump; see ``is_among``."""
    fallback: tuple[str, ...] = ()
    """For a database, the sources that have its files."""
    reason: str = ""
    """Why it is not protected in the usual way."""
    hint: str = ""


class UsedDatabase(DataItem):
    """A database in another namespace, or outside the cluster. An undo of its client's namespace leaves it as it is."""

    is_guess: bool = False
    """The client's settings lead to the server, but do not say which of its databases the client uses."""


class Application(Value):
    """A namespace that has public names or data."""

    name: str
    public_names: tuple[str, ...] = ()
    data: tuple[DataItem, ...] = ()
    uses: tuple[UsedDatabase, ...] = ()

    @property
    def all_data(self) -> tuple[DataItem, ...]:
        return (*self.data, *self.uses)


def is_among(source: str, names: Iterable[str]) -> bool:
    """Return whether a source has one of the names. A name that ends with a slash stands for all below it."""
    return any(source == name or (name.endswith("/") and source.startswith(name)) for name in names)


def fallback_of(source: str, applications: Iterable[Application]) -> tuple[str, ...]:
    """Return the sources that have the files of a dump's database. Any other source has none."""
    items = (item for application in applications for item in application.data)
    return next((item.fallback for item in items if item.fallback and is_among(source, item.parts)), ())


def uncovered_volumes(applications: Iterable[Application]) -> list[DataItem]:
    """Return the volumes that have no backup although no exception says so."""
    items = (item for application in applications for item in application.data)
    return [item for item in items if item.volume and item.protection is Protection.NOT_COVERED]
