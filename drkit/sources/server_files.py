"""Source ``server-files``: the files needed to rebuild k3s on a node, plus configured extra files."""

from __future__ import annotations

import base64
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.archive import Entry
from drkit.cluster import files, k3s, referenced_files
from drkit.cluster.node import LARGEST_FILE_BYTES
from drkit.errors import NodeUnreachable, SourceFailed
from drkit.process import DeadlineExceeded
from drkit.sources.passing import passing

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.node import Node
    from drkit.sources.passing import Incoming, Write
    from drkit.sources.port import SourceStream

_UNITS = (k3s.SERVER_UNIT, k3s.AGENT_UNIT)
_SECONDS = 60.0
_DEPTH = 10
# Prints path, mode and content of each regular file, through symbolic links. A file that is too large has no mode.
_READ = f"""
IFS=
for pattern; do for file in $pattern; do
    [ -f "$file" ] || continue
    printf '%s\\0' "$file"
    facts=$(stat -L -c '%a %s' "$file") || exit 1
    if [ "${{facts#* }}" -gt {LARGEST_FILE_BYTES} ]; then printf '\\0\\0'; continue; fi
    printf '%s\\0' "${{facts% *}}" && base64 <"$file" && printf '\\0' || exit 1
done; done
"""


@dataclass(frozen=True)
class ServerFilesSource:
    """The files of one server or agent. ``extra`` holds the absolute paths from ``server_files.extra``."""

    node: Node
    extra: tuple[str, ...] = ()
    kind: str = "server-files"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "server-files.tar"

    @property
    def name(self) -> str:
        return f"server-files/{self.node.name}"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start reading the files.

        Raises:
            SourceFailed: the node cannot be reached, or a required file cannot be read.
        """
        inputs = _Inputs(self.node)
        try:
            inputs.read()
        except NodeUnreachable:
            raise
        except (DeadlineExceeded, SourceFailed) as error:
            raise SourceFailed(f"{self.node.name}: cannot read the configuration of k3s: {error}") from error
        patterns = [pattern for unit in _UNITS for pattern in k3s.kept(k3s.settings(inputs.contents, unit))]

        def repack(incoming: Incoming, write: Write) -> dict[str, Any]:
            details: dict[str, Any] = {"node": self.node.name, "files": files.repack(incoming, write, inputs.entries())}
            if not_archived := inputs.not_archived():
                details["not_archived"] = not_archived
                details["warnings"] = [referenced_files.missing_message(self.node.name, path) for path in not_archived]
            return details

        with passing(self.node.open(files.command(patterns, self.extra)), lambda _: repack) as stream:
            yield stream


class _Inputs:
    """The configuration of k3s on a node, and every file that it names."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.contents: dict[str, bytes] = {}
        self._modes: dict[str, int] = {}
        self._too_large: set[str] = set()

    def read(self) -> None:
        """Read files until they name no further ones."""
        requested: set[str] = set()
        for _ in range(_DEPTH):
            patterns = {pattern for unit in _UNITS for pattern in self._patterns(unit)} - requested
            if not patterns:
                return
            requested |= patterns
            self._fetch(sorted(patterns))

    def entries(self) -> list[tuple[Entry, bytes]]:
        """Return the files as members of an archive."""
        return [(Entry(path.lstrip("/"), mode=mode), self.contents[path]) for path, mode in sorted(self._modes.items())]

    def not_archived(self) -> list[str]:
        """Return the paths that are named and could not be read."""
        missing = {item.path for unit in _UNITS for item in referenced_files.find(self.contents, unit).missing}
        return sorted(missing | self._too_large)

    def _patterns(self, unit: str) -> Iterator[str]:
        config = k3s.settings(self.contents, unit).config
        yield from (*k3s.units(unit), *k3s.service(self.contents, unit).environment_files, config, k3s.parts_of(config))
        for reference in referenced_files.find(self.contents, unit).references:
            yield from reference.patterns

    def _fetch(self, patterns: Sequence[str]) -> None:
        result = self._node.run(["sh", "-c", _READ, "sh", *patterns], deadline=_SECONDS)
        if result.status != 0:
            raise SourceFailed(f"{process.tail(result.stderr)} (drkit must log in as root)")
        fields = result.stdout.decode(errors="surrogateescape").split("\0")[:-1]
        try:
            for path, mode, content in zip(fields[::3], fields[1::3], fields[2::3], strict=True):
                if mode:
                    self._modes[path], self.contents[path] = int(mode, 8) & 0o777, base64.b64decode(content)
                else:
                    self._too_large.add(path)
        except ValueError as error:
            raise SourceFailed("the node's answer is not a list of files") from error
