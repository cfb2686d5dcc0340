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

# Prints PATH, NUL, SIZE, NUL and the content of each file that matches one of its arguments.
# With an empty IFS, the shell expands a pattern without splitting it at spaces.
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


def read_k3s_settings(node: Node, unit: str = k3s.SERVER_UNIT) -> K3sSettings:
    """Return the effective k3s settings of a node.

    The files at the default paths are read first. They can name further environment files and another configuration
    file, which are then read too.

    Raises:
        SourceFailed: a configuration file cannot be read or parsed.
    """
    default_env_files = k3s.environment_paths(unit)
    default_paths = (*k3s.unit_paths(unit), *default_env_files, k3s.CONFIG, k3s.drop_in_pattern(k3s.CONFIG))
    files = read_matching_files(node, default_paths)

    try:
        service = k3s.parse_service(files, unit)
        further_env_files = sorted(set(service.environment_files) - set(default_env_files))
        if further_env_files:
            files |= read_matching_files(node, further_env_files)

        settings = k3s.parse_settings(files, unit)
        if settings.config not in files:
            files |= read_matching_files(node, (settings.config, k3s.drop_in_pattern(settings.config)))
            settings = k3s.parse_settings(files, unit)
    except SourceFailed as error:
        raise SourceFailed(f"{node.name}: {error.message}") from error

    return settings


def read_matching_files(node: Node, patterns: Sequence[str]) -> dict[str, bytes]:
    """Return the contents of the regular files that match the glob patterns, by path. A pattern may match nothing.

    Raises:
        SourceFailed: a file cannot be read, is larger than 1 MiB, or changed while it was read.
    """
    unparsed = read_output(node, ["sh", "-c", _READ_FILES_SCRIPT, "sh", *patterns])

    files = {}
    while unparsed:
        path, _, unparsed = unparsed.partition(b"\0")
        digits, _, unparsed = unparsed.partition(b"\0")
        if not digits.isdigit() or int(digits) > len(unparsed):
            raise SourceFailed(f"{node.name}: {path.decode(errors='replace')} changed while it was read", "try again")

        size = int(digits)
        files[path.decode(errors="surrogateescape")] = unparsed[:size]
        unparsed = unparsed[size:]

    return files


def read_output(node: Node, argv: Sequence[str]) -> bytes:
    """Return the stdout of a short command.

    Raises:
        SourceFailed: the command failed, or ran for more than a minute.
    """
    try:
        result = node.run(argv, deadline=_TIMEOUT_SECONDS)
    except process.DeadlineExceeded as error:
        raise SourceFailed(f"{node.name}: {error}") from error

    if result.status != 0:
        raise SourceFailed(f"{node.name}: {process.tail(result.stderr)}", "check that the SSH user is root")

    return result.stdout
