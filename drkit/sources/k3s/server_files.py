"""Source ``server-files``: the files needed to rebuild k3s on a node, those of its host, and configured extra files.

A node is read in two passes. The first fetches the configuration of k3s and the files that it refers to. That
configuration says where k3s keeps its other files, which the second pass streams as a tar. The archive holds both.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

from drkit.cluster import k3s, node_pools
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes import local_firewall
from drkit.cluster.nodes.base import MAX_FILE_BYTES, Node
from drkit.cluster.views.nodes import NodeView
from drkit.common import process
from drkit.common.errors import DrkitError, NodeUnreachable, SourceFailed
from drkit.common.process import DeadlineExceeded
from drkit.common.streams import PipeReader, Write, filter_output
from drkit.common.tar import TarEntry
from drkit.sources.interfaces.source import SourceStream
from drkit.sources.k3s import file_archive, referenced_files
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.host import files as host_files
from drkit.sources.k3s.network.tailscale import find_login

_UNITS = (k3s.SERVER_UNIT, k3s.AGENT_UNIT)
"""Both are looked for on every node, whatever its role."""
_TIMEOUT_SECONDS = 60.0
_MAX_REFERENCE_DEPTH = 10
_PERMISSION_BITS = 0o777

# Prints three fields for each regular file, each ended by a NUL: its path, its mode in octal, its content in base64.
# Symbolic links are followed. For a file that is too large, the last two fields are empty.
_READ_SCRIPT = f"""
IFS=
for pattern; do for file in $pattern; do
    [ -f "$file" ] || continue
    printf '%s\\0' "$file"
    facts=$(stat -L -c '%a %s' "$file") || exit 1
    if [ "${{facts#* }}" -gt {MAX_FILE_BYTES} ]; then printf '\\0\\0'; continue; fi
    printf '%s\\0' "${{facts% *}}" && base64 <"$file" && printf '\\0' || exit 1
done; done
"""


class NodeDepartures:
    """Decides whether a recovery point is complete without the files of a k3s agent that cannot be read."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api

    @cached_property
    def _pools(self) -> list[str]:
        return node_pools.autoscaled_pools(node_pools.find_autoscalers(self._api))

    def describe(self, name: str) -> str:
        """Return why the backup can do without an agent. Empty if it needs the agent, or if the API request fails."""
        try:
            if node_pools.is_autoscaled(name, self._pools):
                return "the autoscaler replaces the node"
            is_member = any(node.name == name for node in NodeView.read_all(self._api))
        except DrkitError:
            return ""

        return "" if is_member else "the node has left the cluster"


@dataclass(frozen=True)
class ServerFilesSource:
    """The files of one k3s server or agent. ``extra`` holds the absolute paths from ``server_files.extra``."""

    node: Node
    extra: tuple[str, ...] = ()
    kind: str = "server-files"
    vaults: Sequence[str] = ("cluster",)
    file_name: str = "server-files.tar"
    departures: NodeDepartures | None = None
    """None for a k3s server, or without access to the API. A failure to read the node then always counts."""

    @property
    def name(self) -> str:
        return f"server-files/{self.node.name}"

    def reason_to_omit(self) -> str:
        """Return why a failure of this source does not matter; empty if it does."""
        return self.departures.describe(self.node.name) if self.departures else ""

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start reading the files.

        Raises:
            SourceFailed: the node cannot be reached, or a required file cannot be read.
        """
        config = self._read_config()
        command = file_archive.archive_command(config.backup_patterns(), self.extra, host_files.PATTERNS)
        tailscale_details = config.describe_tailscale()

        def repack(incoming: PipeReader, write: Write) -> dict[str, Any]:
            listing = file_archive.repack(incoming, write, config.entries())
            details = ServerFilesDetails(node=self.node.name, files=listing, **tailscale_details)

            if paths := config.not_archived():
                gaps = {path.lstrip("/"): referenced_files.missing_file_warning(self.node.name, path) for path in paths}
                details = details.replace(not_archived=paths, gaps=gaps)

            return details.document()

        # repack runs in a thread, between the node's tar and the stream. What it returns becomes the source's details.
        with filter_output(self.node.open(command), lambda _: repack) as stream:
            yield stream

    def _read_config(self) -> _K3sConfigFiles:
        config = _K3sConfigFiles(self.node)
        try:
            config.read()
        except NodeUnreachable:  # a subclass of SourceFailed, which must keep its class and its hint
            raise
        except (DeadlineExceeded, SourceFailed) as error:
            raise SourceFailed(f"{self.node.name}: cannot read the configuration of k3s: {error}") from error

        return config


class _K3sConfigFiles:
    """The configuration of k3s on a node, and every file that it refers to."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.contents: dict[str, bytes] = {}
        self._modes: dict[str, int] = {}
        self._too_large: set[str] = set()

    def read(self) -> None:
        """Read the configuration in rounds, because each file that arrives may refer to further files."""
        requested: set[str] = set()

        for _ in range(_MAX_REFERENCE_DEPTH):
            referenced = {pattern for unit in _UNITS for pattern in self._referenced_patterns(unit)}
            new_patterns = referenced - requested
            if not new_patterns:
                return

            requested |= new_patterns
            self._fetch(sorted(new_patterns))

    def backup_patterns(self) -> list[str]:
        """Return the shell patterns of the files of k3s and of the node's firewall."""
        patterns: list[str] = []
        for unit in _UNITS:
            patterns += k3s.backup_patterns(k3s.parse_settings(self.contents, unit))

        return [*patterns, *local_firewall.FILES, local_firewall.ENABLED_LINK]

    def entries(self) -> list[tuple[TarEntry, bytes]]:
        """Return the files as members of an archive."""
        return [
            (TarEntry(path.lstrip("/"), mode=mode), self.contents[path]) for path, mode in sorted(self._modes.items())
        ]

    def not_archived(self) -> list[str]:
        """Return the referenced paths that are missing or too large."""
        paths = set(self._too_large)
        for unit in _UNITS:
            missing = referenced_files.find_referenced_files(self.contents, unit).missing
            paths.update(reference.path for reference in missing)

        return sorted(paths)

    def describe_tailscale(self) -> dict[str, Any]:
        """Return the fields of ``ServerFilesDetails`` that describe the node's Tailscale login."""
        login = find_login({path: file_archive.NodeFile(content) for path, content in self.contents.items()})
        if login is None:
            return {}
        if not login.expires:
            return {"uses_tailscale": True}

        # A key does not show its age, but it is at least as old as the last change of each file that contains it.
        paths = [path for path, content in self.contents.items() if login.key.encode() in content]
        result = self._node.run(["stat", "-L", "-c", "%Z", "--", *paths], deadline=_TIMEOUT_SECONDS)
        change_times = [datetime.fromtimestamp(int(seconds), UTC) for seconds in result.stdout.split()]

        return {"uses_tailscale": True, "expiring_key_since": min(change_times, default=None)}

    def _referenced_patterns(self, unit: str) -> Iterator[str]:
        """Yield the shell patterns of a systemd unit's files, as far as the files read so far reveal them."""
        config_path = k3s.parse_settings(self.contents, unit).config

        yield from k3s.unit_paths(unit)
        yield from k3s.parse_service(self.contents, unit).environment_files
        yield config_path
        yield k3s.drop_in_pattern(config_path)

        for reference in referenced_files.find_referenced_files(self.contents, unit).references:
            yield from reference.patterns

    def _fetch(self, patterns: Sequence[str]) -> None:
        result = self._node.run(["sh", "-c", _READ_SCRIPT, "sh", *patterns], deadline=_TIMEOUT_SECONDS)
        if result.status != 0:
            raise SourceFailed(f"{process.tail(result.stderr)} (drkit needs root, or sudo without a password)")

        fields = result.stdout.decode(errors="surrogateescape").split("\0")[:-1]
        records = zip(fields[::3], fields[1::3], fields[2::3], strict=True)

        try:
            for path, mode, content in records:
                if mode:
                    self.contents[path] = base64.b64decode(content)
                    self._modes[path] = int(mode, 8) & _PERMISSION_BITS
                else:
                    self._too_large.add(path)
        except ValueError as error:
            raise SourceFailed("the node's answer is not a list of files") from error
