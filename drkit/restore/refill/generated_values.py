"""Which values of the Secrets that a rebuilt cluster has already get their old content back. Nothing here has effects.

A *generated* value was made up during the installation, such as a password or the key that encrypts a database's
content. The restored data fits only the old one. A *declared* value comes from Git, the installer or a store of
secrets, and may have been changed on purpose. Certificates and tokens are the new cluster's identity.

A value may be copied into several Secrets, as External Secrets does. Copies have the same old and the same new content,
and are decided together: otherwise the copying would undo the restore, or two programs would disagree on a password.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from enum import Enum, auto
from typing import Final

from drkit.cluster.gitops.declared_fields import is_declared
from drkit.cluster.gitops.reconcilers import HELM_RELEASE, ObjectKey
from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import SECRETS
from drkit.cluster.workloads.account_permissions import ROUTES_TRAFFIC, accounts_with, service_account
from drkit.common.values import Ref
from drkit.restore.refill.inventory import SECRET, ObjectInventory, owners_of, release_of
from drkit.sources.objects.restore.cluster_managed import helm_release, is_release_record
from drkit.sources.objects.restore.secret_passwords import secret_values
from drkit.sources.objects.restore.selection import config_selectors, object_selector

_MAX_RELEASE_BYTES: Final = 64 * 1024**2
_GZIP: Final = 16 + zlib.MAX_WBITS
_EDITORS: Final = frozenset({"kubectl-edit", "kubectl-patch", "kubectl-replace"})
_MIN_PART_LENGTH: Final = 6
"""A shorter value of a chart may occur in a random text by chance."""


class _Sign(Enum):
    """What one Secret shows about a value."""

    DECLARED = auto()
    GENERATED = auto()
    UNCLAIMED = auto()
    """Nothing writes it again. A script or a Job has created it."""
    USED_WITH_DATA = auto()
    """A pod that uses restored data reads it."""


class GeneratedValues:
    """The decisions about the Secrets of the new cluster.

    Args:
        data_users: the pods of the old cluster that used the restored data.
        data_namespaces: the namespaces that have this data.
    """

    def __init__(self, new: ObjectInventory, data_users: Iterable[Object], data_namespaces: Collection[str]) -> None:
        self._new = new

        # An ingress controller may keep certificates in a volume, and has the token of a DNS provider.
        routers = accounts_with(ROUTES_TRAFFIC, new)
        applications = [pod for pod in data_users if service_account(pod) not in routers]

        self._namespaces = {*data_namespaces, *map(fields.namespace, applications)} - {"kube-system"}
        self._read_with_data = {selector for pod in applications for selector in config_selectors(pod)}

    def is_near_data(self, live: Object) -> bool:
        """Return whether restored data may depend on a Secret."""
        return fields.namespace(live) in self._namespaces and not _is_identity(live)

    def keys_to_restore(self, old: ObjectInventory) -> dict[ObjectKey, list[str]]:
        """Return those of the ``differing_keys`` whose values were generated, for each Secret that has any."""
        places = defaultdict(list)
        signs: dict[tuple[str, str], set[_Sign]] = defaultdict(set)

        for live in self._new.of_kind(*SECRET):
            name = ObjectKey.of(live)
            backed_up = {} if _is_identity(live) else old.by_key.get(name, {})
            for key in differing_keys(backed_up, live):
                change = (fields.text(backed_up, "data", key), fields.text(live, "data", key))
                places[change].append((name, key))
                signs[change].update(self._signs_of(backed_up, live, key))

        restored = defaultdict(list)
        for change in (change for change in places if _is_generated(signs[change])):
            for name, key in places[change]:
                restored[name].append(key)

        return dict(restored)

    def _signs_of(self, backed_up: Object, live: Object, key: str) -> Iterator[_Sign]:
        old = secret_values(backed_up)[key]
        new = secret_values(live).get(key, "")
        if not _may_be_random(old, new):
            return

        if object_selector(SECRETS, *fields.namespaced_name(live)) in self._read_with_data:
            yield _Sign.USED_WITH_DATA

        is_from_git = is_declared(live, ("data", key)) or is_declared(live, ("stringData", key))
        is_enforced = is_from_git and not self._new.tolerates_change(live)

        if is_enforced or _was_changed_by_hand(live, key) or fields.namespace(live) == "kube-system":
            yield _Sign.DECLARED
        elif record := self._release_record(live):
            yield _Sign.DECLARED if _is_given(old, new, _read_given_values(record)) else _Sign.GENERATED
        elif is_from_git:
            yield _Sign.GENERATED
        elif self._new.is_from_k3s(SECRETS, live):
            yield _Sign.DECLARED
        elif not owners_of(live):
            yield _Sign.UNCLAIMED
        elif self.is_near_data(live) and not self._is_synchronized(live):
            yield _Sign.GENERATED

    def _is_synchronized(self, live: Object) -> bool:
        """Return whether the owner stands for content from elsewhere. Such kinds are named like SealedSecret."""
        owners = owners_of(live)
        specs = [self._new.by_key[owner].get("spec") for owner in owners & self._new.by_key.keys()]

        has_generator = '"generatorRef"' in json.dumps(specs)  # External Secrets can also make a password up
        return not has_generator and any(owner.kind.endswith("Secret") for owner in owners)

    def _release_record(self, live: Object) -> Object | None:
        records = self._new.release_records
        beside_flux_object = Ref(fields.labels(live).get(f"{HELM_RELEASE.group}/namespace", ""), helm_release(live))
        return records.get(release_of(live)) or records.get(beside_flux_object)


def differing_keys(old: Object, live: Object) -> list[str]:
    """Return the keys of a backed-up Secret that the live one has with another value, or not at all."""
    new_data = fields.strings(live, "data")
    return sorted(key for key, value in fields.strings(old, "data").items() if new_data.get(key) != value)


def _was_changed_by_hand(secret: Object, key: str) -> bool:
    """Return whether a person has replaced a value, as after a theft. A script of an installation only creates it."""
    writes = fields.items(secret, "metadata", "managedFields")
    edits = [write for write in writes if fields.text(write, "manager") in _EDITORS]
    return any(fields.at(edit, "fieldsV1", "f:data", f"f:{key}") is not None for edit in edits)


def _is_generated(signs: set[_Sign]) -> bool:
    belongs_to_data = {_Sign.UNCLAIMED, _Sign.USED_WITH_DATA} <= signs
    return _Sign.DECLARED not in signs and (_Sign.GENERATED in signs or belongs_to_data)


def _is_identity(secret: Object) -> bool:
    has_certificate = any("-----BEGIN CERTIFICATE-----" in value for value in secret_values(secret).values())
    return has_certificate or restorable.is_account_token(secret) or is_release_record(secret)


def _may_be_random(old: str, new: str) -> bool:
    """Return False for a file of settings that differs in more than a random part, which keeps its length."""
    is_compressed = old.startswith("\x1f")  # the first byte of gzip, in which operators store large settings
    is_single_value = "\n" not in old.strip() or old.startswith("-----BEGIN")
    return not is_compressed and (is_single_value or len(old) == len(new))


def _read_given_values(record: Object) -> set[str] | None:
    """Return the texts in the values with which a release was installed, or None if the record is unreadable.

    Helm stores a release as JSON, with gzip and base64 (pkg/storage/driver/util.go).
    """
    try:
        compressed = base64.b64decode(secret_values(record).get("release", ""))
        release = json.loads(zlib.decompressobj(_GZIP).decompress(compressed, _MAX_RELEASE_BYTES))
        return set(fields.all_texts([fields.at(release, "config"), fields.at(release, "chart", "values")]))
    except (ValueError, zlib.error, RecursionError):
        return None


def _is_given(old: str, new: str, given: Collection[str] | None) -> bool:
    """Return whether the values of a release explain a difference, as a new password does in a URL."""
    is_dropped = not new
    if given is None or is_dropped or new in given:
        return True
    return any(text in new and text not in old for text in given if len(text) >= _MIN_PART_LENGTH)
