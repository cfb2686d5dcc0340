"""Substitutes for the locales of a recovered server that are not installed where it runs.

Point-in-time recovery starts a disposable PostgreSQL server on a base backup, replays the WAL, and dumps the databases.
That server runs on this machine or in a container, where the original's locales may be missing.

PostgreSQL refuses connections to a database whose locale is missing. A dump needs only the locale's name: it reads
tables without their indexes, and the target sorts them again. So the files of ``C.UTF-8`` can take the locale's place.
"""

from __future__ import annotations

import re
import shlex
import struct
from collections.abc import Iterable
from pathlib import Path

SUBSTITUTED = "drkit.substituted_locales"
"""The setting that is ``on`` in a server that uses the substitutes."""

_LOCALE_NAME = re.compile(r"[A-Za-z_]{2,30}(?:\.(?P<codeset>[\w-]{1,30}))?(?:@\w{1,30})?", re.ASCII)
"""A name such as ``de_DE.ISO-8859-15@euro``. Whatever matches is safe as a file name and as a word in a shell."""
_TEMPLATES = (Path("/usr/lib/locale/C.utf8"), Path("/usr/lib/locale/C.UTF-8"))
_BUILT_IN = frozenset({"C", "POSIX", "C.UTF-8", "C.utf8"})


def prepare_substitutes(locales: Iterable[str], directory: Path) -> list[str]:
    """Create the substitutes in ``directory``, and return the shell commands to run before the server starts.

    If one of the locales is missing where the commands run, they point glibc to the substitutes, and set ``"$@"`` to
    the server option that turns ``SUBSTITUTED`` on. There are no commands if no locale can need a substitute, or if
    this machine has no ``C.UTF-8``.
    """
    codesets = {}
    for name in sorted(set(locales) - _BUILT_IN):
        if parts := _LOCALE_NAME.fullmatch(name):
            codesets[name] = parts["codeset"] or "UTF-8"

    template = next((path for path in _TEMPLATES if path.is_dir()), None)
    if not codesets or template is None:
        return []

    for name, codeset in codesets.items():
        _write_substitute(template, directory / name, codeset)

    # The program ``locale`` prints an error about LC_ALL if that variable names a missing locale.
    names = " ".join(codesets)
    errors = f'$(for name in {names}; do env "LC_ALL=$name" locale; done 2>&1 >/dev/null)'

    # With LOCPATH, glibc ignores its archive of installed locales, so all are substituted or none.
    use_substitutes = f"export LOCPATH={shlex.quote(str(directory))}; set -- --{SUBSTITUTED}=on"
    return [f'case "{errors}" in *LC_ALL*) {use_substitutes};; esac']


def _write_substitute(template: Path, substitute: Path, codeset: str) -> None:
    for original in filter(Path.is_file, template.rglob("*")):
        path = substitute / original.relative_to(template)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(_with_codeset(original.read_bytes(), codeset))


def _with_codeset(category: bytes, codeset: str) -> bytes:
    """Rename the character set in a file such as ``LC_CTYPE``, because glibc compares it with the locale's name.

    The file starts with 32-bit integers: a magic number, the number of items, and the offset of each item. The new
    name is appended to the file, and each offset that pointed to ``UTF-8`` then points there.
    """
    if codeset.lower().replace("-", "") == "utf8":
        return category

    header_format = "II"
    _, item_count = struct.unpack_from(header_format, category)

    offsets_format = f"{item_count}I"
    offsets_start = struct.calcsize(header_format)
    offsets_end = offsets_start + struct.calcsize(offsets_format)
    offsets = struct.unpack_from(offsets_format, category, offsets_start)
    new_offsets = [len(category) if category.startswith(b"UTF-8\0", offset) else offset for offset in offsets]

    header = category[:offsets_start]
    items = category[offsets_end:]
    return header + struct.pack(offsets_format, *new_offsets) + items + codeset.encode() + b"\0"
