"""Which of the objects that a rebuilt cluster does not have come from the backup. Nothing here has effects.

An object is left to whatever had deployed it in the old cluster, which may be late, or may have dropped it since:

- Flux and Argo CD, by their inventories and marks.
- k3s, by its annotations and field managers, and Helm if the new cluster has the release.
- The object's owner, unless that is restored too.
- The installer, which often leaves no other mark than kubectl does. So it gets the *system namespaces*: kube-system,
  and those of the controllers that may manage nodes or storage. Their old objects would describe the old machines.

There are two exceptions. Secrets with generated values cannot come from anywhere else. And data needs its *holder*: a
claim, a CloudNativePG Cluster, or the workload of a dump.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Final

from drkit.cluster.gitops.reconcilers import ObjectKey, reconciler_kind
from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.workloads.account_permissions import DRAINS_NODES, PROVIDES_STORAGE, SETS_UP_NODES, accounts_with
from drkit.cluster.workloads.cluster_pods import SERVER_KINDS, backend_services
from drkit.restore.refill.inventory import ObjectInventory, owners_of, release_of
from drkit.sources.objects.restore.cluster_managed import is_release_record
from drkit.sources.objects.restore.replaced_classes import NO_PROVISIONER
from drkit.sources.objects.restore.selection import ObjectSelector, config_selectors
from drkit.steps.plan_contents import PendingData

_CLAIM: Final = "PersistentVolumeClaim"


class MissingObjects:
    """The decisions about the objects that only the backup has.

    Args:
        kinds: the kind of each object in ``old`` that a restore can apply.

    Attributes:
        restored: the objects that come from the backup.
        early_holders: the holders among them that Git or the installer would have to deploy.
        left_to_installer: what was deployed by hand or by the installer into a system namespace, and is not restored.
    """

    def __init__(
        self, old: ObjectInventory, new: ObjectInventory, kinds: Mapping[ObjectKey, Resource], pending: PendingData
    ) -> None:
        self._old = old
        self._new = new
        self._kinds = kinds
        self._holders = set(_possible_holders(pending)) & kinds.keys()
        self._missing = {key: old.by_key[key] for key in kinds if key not in new.by_key}

        unclaimed = {key for key, obj in self._missing.items() if self._is_unclaimed(key, obj)}
        self.left_to_installer = {key for key in unclaimed if self._describes_machines(key)}
        self.restored = unclaimed - self.left_to_installer

        needed = {self._declared_as(holder) for holder in self._holders & self._missing.keys()}
        self.early_holders = (needed & self._missing.keys()) - self.restored
        self.restored |= self.early_holders
        for holder in self.early_holders:
            self.restored.update(self._needs_of(holder))

        self._add_dependents()
        self.restored -= {key for key in self.restored if not self._has_backends(key)}
        self.restored |= {ObjectKey("", "Namespace", "", key.namespace) for key in self.restored} & self._missing.keys()
        self.left_to_installer -= self.restored

    def _is_unclaimed(self, key: ObjectKey, obj: Object) -> bool:
        """Return whether nothing is known to deploy an object. Dependents and volumes follow other objects."""
        if owners_of(obj) or key.kind == "PersistentVolume" or restorable.is_finished_job(obj):
            return False

        release = release_of(obj)
        if release in self._new.release_records:
            return False

        # A chart that is installed later finds the Secret, and takes the generated values from it.
        is_secret = key.kind == "Secret" and not is_release_record(obj)
        if is_secret and (release or self._old.tolerates_change(obj)):
            return True

        if self._old.is_from_git(obj) or self._old.is_from_k3s(self._kinds[key], obj):
            return False

        is_default_account = key.kind == "ServiceAccount" and key.name == "default"
        may_be_controller_state = not key.namespace and "." in key.group and not key.group.endswith(".k8s.io")
        if is_default_account or may_be_controller_state:
            return restorable.is_declared(obj["metadata"]) or release is not None
        return True

    def _describes_machines(self, key: ObjectKey) -> bool:
        obj = self._missing[key]
        if key.group == "storage.k8s.io":
            provisioners = {fields.text(other, "provisioner") for other in self._new.of_kind(key.group, "StorageClass")}
            return obj.get("provisioner") not in {*provisioners, NO_PROVISIONER}

        release = release_of(obj)
        namespace = key.name if key.kind == "Namespace" else key.namespace
        if release and release.namespace in self._system_namespaces:
            return True
        if namespace not in self._system_namespaces:
            return False

        has_namespace = ObjectKey("", "Namespace", "", namespace) in self._new.by_key
        is_setting = key.kind in {"Secret", "ConfigMap"}
        selector = str(ObjectSelector(namespace, self._kinds[key].plural, key.name))
        return not (has_namespace and is_setting) or selector in self._settings_of_removed_workloads

    @cached_property
    def _system_namespaces(self) -> set[str]:
        abilities = (PROVIDES_STORAGE, DRAINS_NODES, SETS_UP_NODES)
        namespaces = {account.namespace for ability in abilities for account in accounts_with(ability, self._old)}
        with_data = {holder.namespace for holder in self._holders}
        return {"kube-system"} | (namespaces - with_data - {"default"})

    @cached_property
    def _settings_of_removed_workloads(self) -> set[str]:
        """Such as the token for the old provider's cloud controller. A workload from Git may be only late."""
        workloads = [obj for key, obj in self._missing.items() if key.kind in SERVER_KINDS]
        removed = [workload for workload in workloads if not self._old.is_from_git(workload)]

        still_read = {selector for pod in self._new.expected() for selector in config_selectors(pod)}
        return {selector for workload in removed for selector in config_selectors(workload)} - still_read

    def _declared_as(self, holder: ObjectKey) -> ObjectKey:
        """Return the resource from which an operator creates a database server, or else the holder itself."""
        owners = owners_of(self._missing[holder]) & self._kinds.keys()
        return holder if holder.kind == _CLAIM else min(owners, default=holder)

    def _needs_of(self, holder: ObjectKey) -> Iterator[ObjectKey]:
        """Yield what was deployed together with a database server, which cannot start without its settings."""
        if holder.kind == _CLAIM:
            return

        origin = self._origin_of(self._missing[holder])
        for key, obj in self._missing.items():
            is_plain = not (owners_of(obj) or reconciler_kind(obj) or is_release_record(obj) or key.kind == "Job")
            if key.namespace == holder.namespace and is_plain and self._origin_of(obj) == origin:
                yield key

    def _origin_of(self, obj: Object) -> object:
        return release_of(obj) or [reconciler.key for reconciler in self._old.reconcilers_of(obj)]

    def _add_dependents(self) -> None:
        while dependents := {key for key in self._missing.keys() - self.restored if self._follows_other_object(key)}:
            self.restored |= dependents

    def _follows_other_object(self, key: ObjectKey) -> bool:
        obj = self._missing[key]
        if key.kind == "PersistentVolume":
            reference = fields.mapping(obj, "spec", "claimRef")
            claim = ObjectKey("", _CLAIM, fields.text(reference, "namespace"), fields.text(reference, "name"))
            is_unbound = (
                claim in self._new.by_key and fields.text(self._new.by_key[claim], "status", "phase") != "Bound"
            )
            is_awaited = claim in self.restored or (is_unbound and not self._old.is_from_git(obj))
            return is_awaited and not restorable.provisioner(obj)

        # An owner may be unable to create its Secret: a SealedSecret needs the old key, and an ExternalSecret may need
        # a store whose data is still missing.
        owners = owners_of(obj)
        is_awaited_secret = key.kind == "Secret" and not owners.isdisjoint(self._new.by_key)
        return is_awaited_secret or not owners.isdisjoint(self.restored)

    def _has_backends(self, key: ObjectKey) -> bool:
        """Return False for a webhook or an API whose server is not restored: it would not trust another certificate."""
        services = backend_services(self._kinds[key], self._missing[key])
        return all(ObjectKey("", "Service", *service) in self.restored for service in services)


def _possible_holders(pending: PendingData) -> Iterator[ObjectKey]:
    yield from (ObjectKey("", _CLAIM, *claim) for claim in pending.claims)
    yield from (ObjectKey("postgresql.cnpg.io", "Cluster", *cluster) for cluster in pending.clusters)
    yield from (ObjectKey("apps", kind, *workload) for workload in pending.workloads for kind in SERVER_KINDS)
