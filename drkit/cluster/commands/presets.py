"""The databases that drkit dumps with a command, and the readers that check each dump and count its records.

Each preset has a shell script of the same name in this package. Dumps are untrusted input.
"""

from __future__ import annotations

from dataclasses import dataclass
from importlib import resources


@dataclass(frozen=True, kw_only=True)
class Preset:
    """The settings of the script that dumps and restores one kind of database.

    Attributes:
        name: empty for the user's own commands.
        unit: what the database's records are called in counts and messages.
        images: the names of the images that run such a database, without registry, owner and tag.
        is_server: the container is only a database server, so the dump replaces a backup of its volumes.
        exact: a restore yields at least the counted records. Otherwise they expire, or are not counted atomically.
    """

    name: str
    file_name: str
    unit: str = "rows"
    images: tuple[str, ...] = ()
    is_server: bool = True
    exact: bool = True

    def command(self, function: str, *arguments: str) -> list[str]:
        """Return the command that calls a function of the preset's script."""
        files = [resources.files(__package__) / f"{name}.sh" for name in ("common", self.name) if name]
        lines = [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
        script = "\n".join(line for line in lines if line and not line.lstrip().startswith("#"))  # it travels in a URL
        return ["sh", "-c", f'{script}\n"$@"', "drkit", function, *arguments]


_MYSQL = Preset(name="mysql", file_name="dump.sql", images=("mariadb", "mysql", "mysql-server", "percona-server"))
_REDIS = Preset(name="redis", file_name="dump.rdb", unit="keys", images=("redis", "valkey"), exact=False)
_MONGODB_IMAGES = ("mongo", "mongodb", "mongodb-community-server", "percona-server-mongodb")
PRESETS = {
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey": _REDIS,
    "mongodb": Preset(name="mongodb", file_name="dump.archive", unit="documents", images=_MONGODB_IMAGES, exact=False),
    "sqlite": Preset(name="sqlite", file_name="dump.sqlite", is_server=False),
    None: Preset(name="", file_name="dump", is_server=False),
}


def repository(image: str) -> str:
    """Return an image reference without its tag and digest."""
    owner, slash, name = image.partition("@")[0].rpartition("/")
    return owner + slash + name.partition(":")[0]


def preset_for_image(image: str) -> str | None:
    """Return the name of the preset for a database server's image."""
    name = repository(image).rpartition("/")[2]
    matches = [key for key, preset in PRESETS.items() if name in preset.images]
    return name if name in matches else next(iter(matches), None)
