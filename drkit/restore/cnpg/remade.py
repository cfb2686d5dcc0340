"""The manifest of the CloudNativePG Cluster that replaces one whose volumes are lost.

The operator rejects a Cluster whose status lists instances without volumes, and a recovery bootstrap may refer to
backups that no longer exist. The replacement therefore has no status, starts empty (``bootstrap.initdb``), reuses the
existing Secrets, and is loaded from the dumps. See https://cloudnative-pg.io/documentation/1.25/bootstrap/.
"""

from __future__ import annotations

import base64
import binascii
import re
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from drkit.manifests.strip import strip

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube import Object

RESTORE: Final = "drkit.dev/restore"
_PLUGIN: Final = "barman-cloud.cloudnative-pg.io"
_HELD: Final = {
    "cnpg.io/hibernation": "hibernation is turned off",
    "cnpg.io/fencedInstances": "instances are no longer fenced",
    "cnpg.io/reconciliationLoop": "reconciliation is enabled again",
}
"""Annotations that keep instances from running, and the warning given when each is removed."""
_INITDB: Final = frozenset(
    {
        *("encoding", "locale", "localeCollate", "localeCType", "localeProvider", "icuLocale", "icuRules"),
        *("builtinLocale", "walSegmentSize", "dataChecksums", "options"),
    }
)
"""The ``initdb`` options that shape the data directory. The effects of all others are in the dumps."""
_METHODS: Final = ("initdb", "recovery", "pg_basebackup")
_OURS: Final = re.compile(r"-drkit-[0-9a-z-]+$")
_MAJOR: Final = re.compile(r":(\d{1,3})(?:[.-][^/]*)?$")
_QUANTITY: Final = re.compile(r"(\d{1,18}(?:\.\d{0,9})?)(|[kMGTPE]|[KMGTPE]i)")
_UNITS: Final = "KMGTPE"


@dataclass(frozen=True)
class Remade:
    """The manifest of a replacement Cluster.

    Attributes:
        database: the empty database that the operator creates.
        owner: the owner of that database, whose password is in the application Secret.
        warnings: how the replacement differs from the original.
    """

    cluster: Object
    database: str
    owner: str
    warnings: tuple[str, ...]


def remake(
    found: Object, secrets: Iterable[Object], databases: Mapping[str, Mapping[str, Any]], restore: str
) -> Remade:
    """Derive the replacement from the original Cluster.

    Args:
        original: the Cluster from the backed-up manifests or from a restored datastore.
        secrets: the Secrets of the Cluster's namespace.
        databases: the descriptor details of the Cluster's backed-up databases, by name.
        restore_id: becomes part of the ``serverName`` under which the Cluster archives its own backups.
    """
    manifest = {key: value for key, value in strip(found).items() if key in {"apiVersion", "kind", "metadata", "spec"}}
    name = str(found["metadata"]["name"])
    spec = dict(_mapping(manifest.get("spec")))
    warnings: list[str] = []
    metadata, metadata_warnings = _metadata(_mapping(manifest.get("metadata")), restore)
    warnings += metadata_warnings
    method, options = _asked(spec)
    secret = str(_mapping(options.get("secret")).get("name") or f"{name}-app")
    login = _login(secret, secrets)
    database = str(options.get("database") or login.get("dbname") or "app")
    owner = str(options.get("owner") or login.get("username") or database)
    initdb = {key: value for key, value in options.items() if method == "initdb" and key in _INITDB}
    initdb |= _locale(databases.get(database, {}))
    spec["bootstrap"] = {"initdb": {**initdb, "database": database, "owner": owner, "secret": {"name": secret}}}
    warnings += _dropped(method, options, spec)
    warnings += _renamed(name, spec, restore.lower())
    return Remade({**manifest, "metadata": metadata, "spec": spec}, database, owner, tuple(warnings))


def _mapping(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _metadata(metadata: Mapping[str, Any], restore: str) -> tuple[Object, list[str]]:
    annotations = _mapping(metadata.get("annotations"))
    remaining = {key: value for key, value in annotations.items() if key not in _HELD}
    warnings = [text for key, text in _HELD.items() if key in annotations]
    # The finalizers applied to the old Cluster only.
    result = {key: value for key, value in metadata.items() if key != "finalizers"}
    return {**result, "annotations": {**remaining, RESTORE: restore}}, warnings


def _asked(spec: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    bootstrap = _mapping(spec.get("bootstrap"))
    return next(((method, _mapping(bootstrap[method])) for method in _METHODS if method in bootstrap), ("initdb", {}))


def _login(secret: str, secrets: Iterable[Object]) -> dict[str, str]:
    """Return the user name and database name stored in an application Secret."""
    data = next((_mapping(obj.get("data")) for obj in secrets if obj["metadata"].get("name") == secret), {})
    login = {}
    for key in ("username", "dbname"):
        try:
            text = base64.b64decode(data.get(key, ""), validate=True).decode()
        except (binascii.Error, TypeError, ValueError):
            continue
        if text and text != "*":
            login[key] = text
    return login


def _locale(details: Mapping[str, Any]) -> Object:
    """Return the ``initdb`` options for a database's original encoding and locale, if they were recorded."""
    original = _mapping(details.get("properties"))
    if not details.get("encoding") or not original.get("collate") or not original.get("ctype"):
        return {}
    options = {"encoding": details["encoding"], "localeCollate": original["collate"], "localeCType": original["ctype"]}
    if original.get("locale"):
        key = {"icu": "icuLocale", "builtin": "builtinLocale"}.get(str(original.get("provider")))
        options |= {"localeProvider": original["provider"], key: original["locale"]} if key else {}
    return options


def _dropped(method: str, asked: Mapping[str, Any], spec: Object) -> Iterator[str]:
    if method != "initdb":
        yield f"bootstrapped with initdb instead of {method}: the data is loaded from the dumps"
    if spec.pop("replica", None) is not None:
        yield "no longer a replica of another cluster"
    if spec.pop("externalClusters", None):
        yield "references to other clusters are removed (externalClusters)"
    skipped = sorted(asked.keys() - _INITDB - {"database", "owner", "secret"}) if method == "initdb" else []
    if skipped:
        yield f"one-time bootstrap steps are not run again ({', '.join(skipped)})"


def _renamed(name: str, spec: Object, restore: str) -> Iterator[str]:
    """Set a new ``serverName`` so that the old cluster's backups are never written to, and yield warnings."""

    def new_name(holder: Mapping[str, Any]) -> str:
        return f"{_OURS.sub('', str(holder.get('serverName') or name))}-drkit-{restore}"

    backup = _mapping(spec.get("backup"))
    store = _mapping(backup.get("barmanObjectStore"))
    if store:
        spec["backup"] = {**backup, "barmanObjectStore": {**store, "serverName": new_name(store)}}
        yield _where(store, new_name(store), name)
    plugins = spec.get("plugins")
    if isinstance(plugins, list):
        spec["plugins"] = list(plugins)
        for index, plugin in enumerate(plugins):
            if _mapping(plugin).get("isWALArchiver") or _mapping(plugin).get("name") == _PLUGIN:
                parameters = _mapping(plugin.get("parameters"))
                spec["plugins"][index] = {**plugin, "parameters": {**parameters, "serverName": new_name(parameters)}}
                yield _where(parameters, new_name(parameters), name)


def _where(holder: Mapping[str, Any], fresh: str, name: str) -> str:
    return f"new backups and WAL go to {fresh}; earlier ones stay under {holder.get('serverName') or name}"


def major(cluster: Object) -> int | None:
    """Return the PostgreSQL major version of a Cluster, or None if its spec does not show it."""
    spec = _mapping(cluster.get("spec"))
    from_catalog: object = _mapping(spec.get("imageCatalogRef")).get("major")
    if isinstance(from_catalog, int):
        return from_catalog
    tag = _MAJOR.search(str(spec.get("imageName") or "").partition("@")[0])
    return int(tag[1]) if tag else None


def volume_bytes(cluster: Object) -> int | None:
    """Return the requested size of a Cluster's data volume, or None if it is unknown."""
    storage = _mapping(_mapping(cluster.get("spec")).get("storage"))
    template = _mapping(_mapping(storage.get("pvcTemplate")).get("resources"))
    requested = storage.get("size") or _mapping(template.get("requests")).get("storage")
    quantity = _QUANTITY.fullmatch(str(requested or ""))
    if quantity is None:
        return None
    power = _UNITS.find(quantity[2][:1].upper()) + 1 if quantity[2] else 0
    return int(Decimal(quantity[1]) * (1024 if quantity[2].endswith("i") else 1000) ** power)


def problems(cluster: Object, databases: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the reasons why the dumps cannot be loaded into a Cluster: its version or its volume size.

    Args:
        databases: the descriptor details of the databases to load, by name.
    """
    reasons = []
    cluster_major = major(cluster)
    for name, details in sorted(databases.items()):
        dump_major = int(str(_mapping(details.get("versions")).get("postgresql", 0)).partition(".")[0])
        if cluster_major is not None and cluster_major < dump_major:
            reasons.append(f"it runs PostgreSQL {cluster_major}, the dump of {name} is from {dump_major}")
    needed = sum(int(details.get("disk_bytes") or 0) for details in databases.values())
    capacity = volume_bytes(cluster)
    if capacity is not None and capacity < needed:
        reasons.append(f"its volumes have {capacity} bytes, its databases need {needed}")
    return reasons
