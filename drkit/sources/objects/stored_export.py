"""Verifying, comparing and searching the exports in a vault.

An export is the archive with all Kubernetes objects of one backup. These functions do the work for ``drkit verify``,
``drkit backups diff`` and ``drkit backups find``. They change neither the vault nor a cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.object_diff import ObjectChange, TypedObject, diff_objects
from drkit.common.disclosure.hidden_values import HIDDEN
from drkit.common.disclosure.object_values import public_object
from drkit.common.errors import UsageError
from drkit.common.findings import Finding
from drkit.common.yaml_writer import dump_yaml
from drkit.sources.interfaces.browsable_source import ItemState
from drkit.sources.interfaces.source_kind import PointDifference, VerifyCall
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.read_export import read_raw_objects, restorable_objects
from drkit.sources.objects.restore.apply_object import object_digest
from drkit.sources.objects.restore.selection import NO_NAMESPACE, ObjectSelector, parse_selector, select_objects
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import open_checked
from drkit.vault.points.descriptor import SourceEntry

_MAX_SHOWN = 20


def read_stored_objects(vault: Vault, entry: SourceEntry) -> Generator[TypedObject]:
    """Yield the objects of an export as the API returned them, each as ``(kind, object)``.

    The archive stays open until the generator is exhausted or closed.

    Raises:
        VerificationFailed: the archive does not match the entry. This may show only after the last object.
    """
    with open_checked(vault, entry) as reader:
        yield from read_raw_objects(reader.read, ExportDetails.of(entry))


def verify_export(call: VerifyCall) -> list[Finding]:
    """Compare an export with its details, or raise ``VerificationFailed``."""
    for _ in read_stored_objects(call.vault, call.entry):  # reading the objects verifies them
        pass

    return []


def diff_stored_objects(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> tuple[ObjectChange, ...]:
    """Return the differences between the objects that a restore of each backup would apply."""
    with (
        closing(read_stored_objects(vaults[old.vault], old)) as before,
        closing(read_stored_objects(vaults[new.vault], new)) as after,
    ):
        return diff_objects(restorable_objects(before), restorable_objects(after))


def diff_exports(old: SourceEntry, new: SourceEntry, vaults: Mapping[str, Vault]) -> Iterator[PointDifference]:
    """Yield the objects that were added or removed, and the fields that have changed."""
    for difference in diff_stored_objects(old, new, vaults):
        if not difference.fields:
            yield PointDifference(source=new.name, item=difference.label, change=difference.change)

        for field in difference.fields:
            yield PointDifference(
                source=new.name,
                item=f"{difference.label} {field.path}",
                change=field.change,
                before=field.before or None,
                after=field.after or None,
            )


def list_export(entry: SourceEntry, vault: Vault) -> dict[str, ItemState]:
    """Return the objects that a restore would apply, each under a selector such as ``manifests/shop/Service/web``."""
    groups_per_kind = Counter(kind.kind for kind in ExportDetails.of(entry).kinds.values())

    items = {}
    with closing(read_stored_objects(vault, entry)) as objects:
        for kind, obj in restorable_objects(objects):
            # If two API groups have a kind Cluster, for example, the selector says clusters.postgresql.cnpg.io.
            is_ambiguous = "." in kind.group and groups_per_kind[kind.kind] > 1
            kind_name = kind.full_name if is_ambiguous else kind.kind
            selector = ObjectSelector(fields.namespace(obj) or NO_NAMESPACE, kind_name, fields.name(obj))
            items[str(selector)] = ItemState("", object_digest(obj))  # an object has no summary for the user

    return items


def format_object(entry: SourceEntry, vault: Vault, name: str, *, public: bool) -> str:
    """Return the manifest of the object that a selector names, as YAML. The values of a Secret are masked.

    Args:
        public: also hide the values that may hold data or credentials, such as those of a ConfigMap or of ``env``.

    Raises:
        UsageError: the selector does not name one object.
        NoSuchPoint: the export does not have it.
    """
    selector = parse_selector(name)
    with closing(read_stored_objects(vault, entry)) as objects:
        selected = list(restorable_objects(select_objects(objects, [selector])))

    if not selector.name:
        raise UsageError(
            f"{name}: expected manifests/NAMESPACE/KIND/NAME", f"list the objects: drkit backups find {name}/"
        )

    [(kind, obj)] = selected
    if kind.kind == "Secret":
        obj = _mask_secret(obj)
    if public:
        obj = public_object(obj)

    return dump_yaml(obj)


def _mask_secret(secret: Object) -> Object:
    masked = _mask_values(secret, "data", "stringData", "spec")
    # kubectl and other tools keep the entire applied object in an annotation.
    masked["metadata"] = _mask_values(secret["metadata"], "annotations")
    return masked


def _mask_values(parent: Object, *keys: str) -> Object:
    """Return ``parent`` with all values hidden in the mappings that it has under these keys."""
    masked = dict(parent)
    for key in keys:
        if key in parent:
            masked[key] = dict.fromkeys(fields.mapping(parent, key), HIDDEN)

    return masked
