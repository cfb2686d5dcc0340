"""What changed between two recovery points, seen inside their archives: objects of the cluster, and its topology.

The descriptors alone tell that something changed (``drkit.points.diff``); here both archives are opened, read to their
ends and compared with what was sealed.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from drkit.manifests import diff as manifests
from drkit.manifests import read as exports
from drkit.points import document
from drkit.points.copies import Copies
from drkit.points.diff import Change, mapping
from drkit.restore import sealed
from drkit.restore.stream import open_checked

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Mapping

    from drkit.manifests.order import Found
    from drkit.points.descriptor import Descriptor, SourceEntry
    from drkit.vault.port import Vault


def inside(
    old: Descriptor, new: Descriptor, vaults: Mapping[str, Vault], warn: Callable[[str], None] = lambda _: None
) -> tuple[Change, ...]:
    """Return the differences inside the archives of sources that both points have.

    If a descriptor lists several copies of a source, the first readable one is used, and ``warn`` gets a message.

    Raises:
        VerificationFailed: an archive does not match its descriptor.
    """
    before, after = (Copies(source for source in point.sources if source.archive) for point in (old, new))
    return before.with_fallback(lambda: after.with_fallback(lambda: _compare(before, after, vaults), warn), warn)


def _compare(before: Copies, after: Copies, vaults: Mapping[str, Vault]) -> tuple[Change, ...]:
    changes: list[Change] = []
    for source in sorted(after.values(), key=lambda source: source.name):
        earlier = before.get(source.name)
        if earlier is None or earlier.sha256 == source.sha256:
            continue
        if source.kind == "manifests":
            changes += _objects(earlier, source, vaults)
        elif source.kind == "topology":
            changes += _things(earlier, source, vaults)
    return tuple(changes)


def _objects(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[Change]:
    def desired(source: SourceEntry) -> Generator[Found, None, None]:
        with open_checked(vaults[source.vault], source) as reader:
            yield from exports.wished(exports.objects(reader.read, source.details))

    with closing(desired(old)) as before, closing(desired(new)) as after:
        changed = manifests.compare(before, after)
    return [change for item in changed for change in _of_object(new.name, item)]


def _of_object(source: str, found: manifests.ObjectChange) -> list[Change]:
    label = f"{found.kind} {found.namespace}/{found.name}" if found.namespace else f"{found.kind} {found.name}"
    if not found.fields:
        return [Change(source, label, found.change)]
    return [
        Change(source, f"{label} {field.path}", field.change, field.before or None, field.after or None)
        for field in found.fields
    ]


def _things(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> list[Change]:
    before, after = (document.things(sealed.document(vaults, source)) for source in (old, new))
    changes: list[Change] = []
    for resource in sorted(before.keys() | after.keys()):
        if resource in before and resource in after:
            changes += mapping(new.name, resource, before[resource], after[resource])
        else:
            changes.append(Change(new.name, resource, "added" if resource in after else "removed"))
    return changes
