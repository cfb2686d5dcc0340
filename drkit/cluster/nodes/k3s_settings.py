"""Read the effective k3s settings from a node's units and configuration files."""

from __future__ import annotations

from collections.abc import Sequence

from drkit.cluster import k3s
from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import SourceFailed

_TIMEOUT_SECONDS = 60.0
_MAX_FILE_BYTES = 1024 * 1024
_READ_FILES_SCRIPT = f"""
IFS=
for pattern; do for file in $pattern; do
    [ -f "$file" ] || continue
    size=$(wc -c <"$file") || exit 1
    if [ "$size" -gt {_MAX_FILE_BYTES} ]; then echo "$file is too large for a configuration" >&2; exit 1; fi
    printf '%s\\0%s\\0' "$file" "$((size))"
    head -c "$size" <"$file" || exit 1
done; done
"""


def read_matching_files(node: Node, patterns: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of the files that match the glob patterns, by path.

    Raises:
        SourceFailed: a file cannot be read.
    """
    rest = read_output(node, ["sh", "-c", _READ_FILES_SCRIPT, "sh", *patterns])
    files = {}
    while rest:
        path, _, rest = rest.partition(b"\0")
        digits, _, rest = rest.partition(b"\0")
        size = int(digits) if digits.isdigit() else -1
        if not 0 <= size <= len(rest):
            raise SourceFailed(f"{node.name}: {path.decode(errors='replace')} changed while it was read", "try again")
        files[path.decode(errors="surrogateescape")] = rest[:size]
        rest = rest[size:]
    return files


def read_output(node: Node, argv: Sequence[str]) -> bytes:
    """Return the output of a short command, or raise ``SourceFailed``."""
    try:
        result = node.run(argv, deadline=_TIMEOUT_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error
    if result.status != 0:
        raise SourceFailed(f"{node.name}: {process.tail(result.stderr)}", "check that the SSH user is root")
    return result.stdout


def read_k3s_settings(node: Node, unit: str = k3s.SERVER_UNIT) -> K3sSettings:
    """Return the effective k3s settings of a node.

    Raises:
        SourceFailed: a configuration file cannot be read or parsed.
    """
    files = read_matching_files(
        node, (*k3s.unit_paths(unit), *k3s.environment_paths(unit), k3s.CONFIG, k3s.drop_in_pattern(k3s.CONFIG))
    )
    try:
        if env_files := sorted(
            set(k3s.parse_service(files, unit).environment_files) - set(k3s.environment_paths(unit))
        ):
            files |= read_matching_files(node, env_files)
        settings = k3s.parse_settings(files, unit)
        if settings.config not in files:
            config_files = read_matching_files(node, (settings.config, k3s.drop_in_pattern(settings.config)))
            settings = k3s.parse_settings({**files, **config_files}, unit)
    except SourceFailed as error:
        raise SourceFailed(f"{node.name}: {error.message}") from error
    return settings
