"""Substitutes for the locales of a recovered server that are not installed where it runs.

PostgreSQL refuses connections to a database whose locale is missing. A dump needs only the locale's name: it reads
tables without their indexes, and the target sorts them again. So a copy of ``C.UTF-8`` can take the locale's place.
"""

from __future__ import annotations

import re
import shlex
import struct
from collections.abc import Iterable
from pathlib import Path

SUBSTITUTED = "drkit.substituted_locales"
"""The setting that is ``on`` in a server that uses the substitutes."""
_NAME = re.compile(r"[A-Za-z_]{2,30}(?:\.(?P<codeset>[\w-]{1,30}))?(?:@\w{1,30})?", re.ASCII)
_TEMPLATES = (Path("/usr/lib/locale/C.utf8"), Path("/usr/lib/locale/C.UTF-8"))
_BUILT_IN = frozenset({"C", "POSIX", "C.UTF-8", "C.utf8"})


def prepare_substitutes(locales: Iterable[str], directory: Path) -> list[str]:
    """Create the substitutes. Return shell commands that use them if a locale is missing, and add an argument."""
    names = [match for name in sorted(set(locales) - _BUILT_IN) if (match := _NAME.fullmatch(name))]
    template = next((path for path in _TEMPLATES if path.is_dir()), None)
    if not (names and template):
        return []
    for name in names:
        for path in filter(Path.is_file, template.rglob("*")):
            copy = directory / name[0] / path.relative_to(template)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(_with_codeset(path.read_bytes(), name["codeset"] or "UTF-8"))
    # With LOCPATH, glibc ignores its archive of installed locales, so all are substituted or none.
    errors = f'$(for name in {" ".join(name[0] for name in names)}; do env "LC_ALL=$name" locale; done 2>&1 >/dev/null)'
    use = f"export LOCPATH={shlex.quote(str(directory))}; set -- --{SUBSTITUTED}=on"
    return [f'case "{errors}" in *LC_ALL*) {use};; esac']


def _with_codeset(category: bytes, codeset: str) -> bytes:
    """Rename the character set, which glibc compares with the locale's name. The file starts with offsets."""
    if codeset.lower().replace("-", "") == "utf8":
        return category
    (count,) = struct.unpack_from("I", category, 4)
    offsets = struct.unpack_from(f"{count}I", category, 8)
    moved = (len(category) if category.startswith(b"UTF-8\0", offset) else offset for offset in offsets)
    return category[:8] + struct.pack(f"{count}I", *moved) + category[8 + 4 * count :] + codeset.encode() + b"\0"
