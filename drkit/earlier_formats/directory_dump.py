"""A PostgreSQL dump that is a tar of ``pg_dump --format=directory``. It is read as one in the custom format.

Both have the same table of contents. An entry of the directory names its file, where the other has an offset.
The layout is that of PostgreSQL's ``pg_backup_directory.c``.
"""

from __future__ import annotations

import tarfile
from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import replace
from tempfile import TemporaryFile

from drkit.common.errors import VerificationFailed
from drkit.sources.postgres import dump_format
from drkit.sources.postgres.dump_format import DumpReader, TocEntry, encode_integer, encode_string
from drkit.vault.points.descriptor import SourceEntry

_NO_DATA = b"\3"
_BLOCK_BYTES = 256 * 1024


def needs_conversion(source: SourceEntry) -> bool:
    """Return whether a dump must be read through ``convert``."""
    return source.details.get("dump_format") == "pg_dump-directory-tar"


def convert(blocks: Generator[bytes], source: SourceEntry) -> Generator[bytes]:
    """Yield the dump in the custom format. The tar's files are in another order, so it goes to a nameless file first.

    Raises:
        VerificationFailed: the tar is no complete dump.
    """
    with TemporaryFile() as file, closing(blocks):
        file.writelines(blocks)
        file.seek(0)

        try:
            with tarfile.open(fileobj=file, mode="r:") as tar:
                yield from _Directory(tar).as_custom_format()
        except (tarfile.TarError, KeyError, ValueError) as error:
            raise VerificationFailed(f"{source.name}: the dump's directory is incomplete: {error}") from error


class _TocReader(DumpReader):
    """Gives each entry the name of its file as the ``location``."""

    def _read_location(self, offset_bytes: int) -> bytes:  # noqa: ARG002 - a directory has no offsets
        return self._read_text()


class _Directory:
    def __init__(self, tar: tarfile.TarFile) -> None:
        self._tar = tar
        self._members = {member.name.removeprefix("./"): member for member in tar if member.isfile()}

    def as_custom_format(self) -> Iterator[bytes]:
        table = bytearray().join(self._read("toc.dat"))
        table[dump_format.FORMAT_AT] = dump_format.CUSTOM_FORMAT
        toc = _TocReader([bytes(table)]).read_toc()

        def without_file(entry: TocEntry) -> TocEntry:
            flag = dump_format.OFFSET_UNKNOWN if entry.location else _NO_DATA
            return replace(entry, location=flag + bytes(toc.header[dump_format.OFFSET_SIZE_AT]))

        custom = replace(toc, setup=tuple(map(without_file, toc.setup)))
        yield custom.serialize(map(without_file, toc.entries), session_setup="")

        for entry in toc.entries:
            if entry.location:
                yield from self._data_block(entry.id, entry.location.decode())

    def _data_block(self, entry_id: int, name: str) -> Iterator[bytes]:
        is_list_of_large_objects = name.endswith(".toc")
        block_type = dump_format.LARGE_OBJECTS_BLOCK if is_list_of_large_objects else dump_format.TABLE_BLOCK
        yield bytes([block_type]) + encode_integer(entry_id)

        if not is_list_of_large_objects:
            yield from self._chunks(name)
            return

        for line in b"".join(self._read(name)).decode().splitlines():
            oid, file_name = line.split()
            yield encode_integer(int(oid))
            yield from self._chunks(file_name)
        yield encode_integer(0)

    def _chunks(self, name: str) -> Iterator[bytes]:
        yield from map(encode_string, self._read(name))
        yield encode_integer(0)

    def _read(self, name: str) -> Iterator[bytes]:
        file = self._tar.extractfile(self._members[name])
        assert file is not None  # noqa: S101 - the members are regular files

        while block := file.read(_BLOCK_BYTES):
            yield block
