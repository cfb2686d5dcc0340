"""Deep verification of one source.

A database or a role dump is restored into a scratch PostgreSQL server and compared with the archive. Every other
archive is parsed, and its contents are compared with the fingerprint in the descriptor.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from drkit.cluster import files, volume_files
from drkit.datastore import sqlite, status
from drkit.datastore.look import Kind
from drkit.errors import VerificationFailed
from drkit.manifests import read as exports
from drkit.manifests.rehearse import rehearse
from drkit.observe.text import first_lines
from drkit.restore.stream import feed, open_checked
from drkit.sources import topology as topologies

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.cluster.kube import Api
    from drkit.points.descriptor import SourceEntry
    from drkit.vault.port import Vault

_BLOCK = 256 * 1024
_SHOWN = 20


@dataclass(frozen=True)
class Seen:
    """The problems and informational notes about an archive's contents."""

    wrong: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def look(vault: Vault, source: SourceEntry, api: Api | None) -> Seen | None:
    """Compare an archive's contents with its descriptor entry. Return None for other kinds of source.

    If ``api`` is given, manifests are also applied to that cluster as a dry run.

    Raises:
        VerificationFailed: the archive does not match its descriptor.
    """
    check = _LOOKERS.get(source.kind)
    return check(vault, source, api) if check else None


def _manifests(vault: Vault, source: SourceEntry, api: Api | None) -> Seen:
    with open_checked(vault, source) as reader:
        exported = exports.objects(reader.read, source.details)
        if api is None:
            for _ in exported:
                pass
            return Seen()
        result = rehearse(api, exports.wished(exported))
    refused = [f"{api.server} refuses {item.kind} {item.namespace}/{item.name}: {item.why}" for item in result.refused]
    notes = [f"{source.name}: {result.taken} objects are accepted by {api.server}"]
    if result.untried:
        notes.append(f"{source.name}: {len(result.untried)} objects skipped: their namespace or kind does not exist")
    return Seen(tuple(first_lines(refused, _SHOWN)), tuple(notes))


def _topology(vault: Vault, source: SourceEntry, api: Api | None) -> Seen:  # noqa: ARG001 - shared signature
    blocks: list[bytes] = []
    feed(vault, source, blocks.append)
    try:
        counts = topologies.details(json.loads(b"".join(blocks)))["counts"]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise VerificationFailed(f"{source.name}: the archive {source.archive} holds no topology") from error
    expected = source.details.get("counts")
    return Seen() if counts == expected else Seen((f"found {counts}, expected {expected}",))


def _datastore(vault: Vault, source: SourceEntry, api: Api | None) -> Seen:  # noqa: ARG001 - shared signature
    with open_checked(vault, source) as reader:
        if source.details.get("datastore") == Kind.SQLITE:
            actual = asdict(sqlite.facts(reader, Path(gettempdir())))
        else:
            actual = asdict(status.facts(reader))
        while reader.read(_BLOCK):
            pass
    actual = {name: list(value) if isinstance(value, tuple) else value for name, value in actual.items()}
    return Seen(tuple(status.differences({name: source.details.get(name) for name in actual}, actual)))


def _server_files(vault: Vault, source: SourceEntry, api: Api | None) -> Seen:  # noqa: ARG001 - shared signature
    with open_checked(vault, source) as reader:
        actual = files.listing(reader)
    return Seen(tuple(files.differences(source.details.get("files", {}), actual)))


def _volume(vault: Vault, source: SourceEntry, api: Api | None) -> Seen:  # noqa: ARG001 - shared signature
    with open_checked(vault, source) as reader:
        actual = volume_files.listing(reader).details()
    return Seen(tuple(status.differences({name: source.details.get(name) for name in actual}, actual)))


_LOOKERS: dict[str, Callable[[Vault, SourceEntry, Api | None], Seen]] = {
    "datastore": _datastore,
    "manifests": _manifests,
    "server-files": _server_files,
    "topology": _topology,
    "volumes": _volume,
}
