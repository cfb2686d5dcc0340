"""The manifest of the CloudNativePG Cluster that replaces one whose volumes are lost.

The operator rejects a Cluster whose status lists instances without volumes, and a recovery bootstrap may refer to
backups that no longer exist. The replacement therefore has no status, starts empty (``bootstrap.initdb``), reuses the
existing Secrets, and is loaded from the dumps. Then ``finishing_patch`` restores its declared *data sources*,
``spec.bootstrap`` and ``spec.externalClusters``, so that the user's own manifest applies again.
See https://cloudnative-pg.io/documentation/1.25/bootstrap/.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.cnpg import volume_bytes
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.object_diff import replacing_patch
from drkit.sources.objects.restore.cnpg_objects import restored_cluster
from drkit.sources.postgres.client.programs import major_version
from drkit.sources.postgres.details import DumpDetails

RESTORE_ID_ANNOTATION: Final = "drkit.dev/restore"
_SOURCES_ANNOTATION: Final = "drkit.dev/data-sources"
"""Holds the original values of ``_DATA_SOURCES``, as JSON, while the replacement has others."""
_DATA_SOURCES: Final = ("bootstrap", "externalClusters")
_PRESERVED_INITDB_KEYS: Final = frozenset(
    {
        "encoding",
        "locale",
        "localeCollate",
        "localeCType",
        "localeProvider",
        "icuLocale",
        "icuRules",
        "builtinLocale",
        "walSegmentSize",
        "dataChecksums",
        "options",
    }
)
"""The ``initdb`` options that shape the data directory. The effects of all others are in the dumps."""
_LOCALE_KEYS: Final = {"icu": "icuLocale", "builtin": "builtinLocale"}
_BOOTSTRAP_METHODS: Final = ("initdb", "recovery", "pg_basebackup")
_MAJOR_IN_TAG: Final = re.compile(r":(?P<major>\d{1,3})(?:[.-][^/]*)?$")  # such as ":17.2-bookworm"


@dataclass(frozen=True)
class ReplacementCluster:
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


def build_replacement(
    original: Object, secrets: Iterable[Object], databases: Mapping[str, DumpDetails], restore_id: str
) -> ReplacementCluster:
    """Derive the replacement from the original Cluster.

    Args:
        original: the Cluster from the backed-up manifests or from a restored datastore.
        secrets: the Secrets of the Cluster's namespace.
        databases: the descriptor details of the Cluster's backed-up databases, by name.
        restore_id: becomes part of the ``serverName`` under which the Cluster archives its own backups.
    """
    manifest, warnings = restored_cluster(original, restore_id)
    spec = manifest["spec"]
    metadata = manifest["metadata"]
    method, options = _find_bootstrap(spec)

    secret = str(fields.at(options, "secret", "name") or f"{metadata['name']}-app")
    login = _read_login(secret, secrets)
    database = str(options.get("database") or login.get("dbname") or "app")
    owner = str(options.get("owner") or login.get("username") or database)
    application = {"database": database, "owner": owner, "secret": {"name": secret}}

    initdb = {}
    if method == "initdb":
        initdb = {key: value for key, value in options.items() if key in _PRESERVED_INITDB_KEYS}
        if skipped := sorted(options.keys() - initdb.keys() - application.keys()):
            warnings.append(f"one-time bootstrap steps are not run again ({', '.join(skipped)})")
    initdb |= _locale_options(databases.get(database, DumpDetails()))

    declared_sources = {key: spec.pop(key, None) for key in _DATA_SOURCES}
    spec["bootstrap"] = {"initdb": initdb | application}

    # If the original was backed up during a restore, its annotation has the user's data sources, and must stay.
    metadata["annotations"].setdefault(_SOURCES_ANNOTATION, json.dumps(declared_sources))
    metadata["annotations"][RESTORE_ID_ANNOTATION] = restore_id

    return ReplacementCluster(manifest, database, owner, tuple(warnings))


def finishing_patch(replacement: Object) -> Object | None:
    """Return the merge patch that removes all temporary fields from a running replacement, if it has any."""
    try:
        declared = json.loads(fields.text(replacement, "metadata", "annotations", _SOURCES_ANNOTATION))
    except (ValueError, RecursionError):
        return None

    spec = {}
    for key in _DATA_SOURCES:
        temporary = fields.at(replacement, "spec", key)
        spec[key] = replacing_patch(temporary, fields.at(declared, key))

    return {"metadata": {"annotations": {RESTORE_ID_ANNOTATION: None, _SOURCES_ANNOTATION: None}}, "spec": spec}


def _find_bootstrap(spec: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return a Cluster's bootstrap method, such as ``initdb``, and the options of that method."""
    bootstrap = fields.mapping(spec, "bootstrap")
    method = next((name for name in _BOOTSTRAP_METHODS if name in bootstrap), "initdb")
    return method, fields.mapping(bootstrap, method)


def _read_login(secret: str, secrets: Iterable[Object]) -> dict[str, str]:
    """Return the user name and database name stored in an application Secret."""
    data = next((fields.mapping(obj, "data") for obj in secrets if obj["metadata"].get("name") == secret), {})

    login = {}
    for key in ("username", "dbname"):
        try:
            text = base64.b64decode(data.get(key, ""), validate=True).decode()
        except (TypeError, ValueError):
            continue

        if text and text != "*":  # a wildcard names no database
            login[key] = text

    return login


def _locale_options(details: DumpDetails) -> Object:
    """Return the ``initdb`` options for a database's original encoding and locale, if they were recorded."""
    original = details.properties
    if not (details.encoding and original.collate and original.ctype):
        return {}

    options = {"encoding": details.encoding, "localeCollate": original.collate, "localeCType": original.ctype}
    if original.locale and original.provider in _LOCALE_KEYS:
        options["localeProvider"] = original.provider
        options[_LOCALE_KEYS[original.provider]] = original.locale

    return options


def postgres_major(cluster: Object) -> int | None:
    """Return the PostgreSQL major version of a Cluster, or None if its spec does not show it."""
    spec = fields.mapping(cluster, "spec")
    from_catalog: object = fields.at(spec, "imageCatalogRef", "major")
    if isinstance(from_catalog, int):
        return from_catalog

    image, _, _digest = str(spec.get("imageName") or "").partition("@")
    tag = _MAJOR_IN_TAG.search(image)
    return int(tag["major"]) if tag else None


def find_incompatibilities(cluster: Object, databases: Mapping[str, DumpDetails]) -> list[str]:
    """Return the reasons why the dumps cannot be loaded into a Cluster: its version or its volume size.

    Args:
        databases: the descriptor details of the databases to load, by name.
    """
    reasons = []

    cluster_major = postgres_major(cluster)
    for name, details in sorted(databases.items()):
        dump_major = major_version(details.versions.postgresql)
        if cluster_major is not None and cluster_major < dump_major:
            reasons.append(f"it runs PostgreSQL {cluster_major}, the dump of {name} is from {dump_major}")

    needed = sum(details.disk_bytes for details in databases.values())
    capacity = volume_bytes(cluster)
    if capacity is not None and capacity < needed:
        reasons.append(f"its volumes have {capacity} bytes, its databases need {needed}")

    return reasons
