"""The databases that drkit dumps with a command.

To add one, write ``NAME.sh`` with the functions that ``common.sh`` lists, and add a line to ``PRESETS``. With a reader
in ``dump_readers.py``, drkit also notices a truncated dump and counts its records.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import resources

from drkit.common.errors import ConfigurationError
from drkit.sources.commands.dump_readers import (
    DumpFormat,
    count_redis_keys,
    read_mongodb,
    read_mysql,
    read_redis,
    read_sqlite,
)

_MONGODB_IMAGES = ("mongo", "mongodb", "mongodb-community-server", "percona-server-mongodb")


@dataclass(frozen=True, kw_only=True)
class Preset:
    """The settings of the script that dumps and restores one kind of database.

    Attributes:
        name: empty for the user's own commands.
        unit: what the database's records are called in counts and messages.
        images: the names of the images that run such a database, without registry, owner and tag.
        is_server: the container is only a database server, so the dump replaces a backup of its volumes.
        exact: a restore yields at least the counted records. Otherwise they expire, or are not counted atomically.
        read_is_restore: ``read`` opens the dump with the database's own engine.
        count_in_server: takes the counts from the output of ``probe``, if ``read`` cannot count.
    """

    name: str
    file_name: str
    unit: str = "rows"
    images: tuple[str, ...] = ()
    is_server: bool = True
    exact: bool = True
    read: DumpFormat = field(default=lambda _: {})
    read_is_restore: bool = False
    count_in_server: Callable[[bytes], dict[str, int]] | None = None

    def command(self, function: str, *arguments: str) -> list[str]:
        """Return the command that calls a function of the preset's script."""
        names = ["common", self.name, "replace" if function == "replace" else ""]
        files = [resources.files(__package__) / f"{name}.sh" for name in names if name]
        lines = [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
        script = "\n".join(line for line in lines if line and not line.lstrip().startswith("#"))  # it travels in a URL
        return ["sh", "-c", f'{script}\n"$@"', "drkit", function, *arguments]


_MYSQL = Preset(
    name="mysql", file_name="dump.sql", images=("mariadb", "mysql", "mysql-server", "percona-server"), read=read_mysql
)
_REDIS = Preset(
    name="redis",
    file_name="dump.rdb",
    unit="keys",
    images=("redis", "valkey"),
    exact=False,
    read=read_redis,
    count_in_server=count_redis_keys,
)
PRESETS = {
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "redis": _REDIS,
    "valkey": _REDIS,
    "mongodb": Preset(
        name="mongodb",
        file_name="dump.archive",
        unit="documents",
        images=_MONGODB_IMAGES,
        exact=False,
        read=read_mongodb,
    ),
    "sqlite": Preset(name="sqlite", file_name="dump.sqlite", is_server=False, read=read_sqlite, read_is_restore=True),
    None: Preset(name="", file_name="dump", is_server=False),
}


def find_preset(name: str | None) -> Preset:
    """Return the preset that ``command_sources`` names, or raise ``ConfigurationError``."""
    if name not in PRESETS:
        known = ", ".join(sorted(filter(None, PRESETS)))
        raise ConfigurationError(f"command_sources: there is no preset {name}", f"choose one of: {known}")
    return PRESETS[name]


def repository(image: str) -> str:
    """Return an image reference without its tag and digest."""
    owner, slash, name = image.partition("@")[0].rpartition("/")
    return owner + slash + name.partition(":")[0]


def preset_for_image(image: str) -> str | None:
    """Return the name of the preset for a database server's image."""
    name = repository(image).rpartition("/")[2]
    matches = [key for key, preset in PRESETS.items() if name in preset.images]
    return name if name in matches else next(iter(matches), None)
