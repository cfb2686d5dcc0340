"""The plan actions for Kubernetes objects: apply, recreate CloudNativePG clusters, patch and verify."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import TargetNotEmpty, VerificationFailed
from drkit.manifests.order import Phase
from drkit.observe.text import few
from drkit.providers import naming
from drkit.restore import holds, quarantine, rebuild_plan, rehearsal
from drkit.restore.cnpg import cluster as clusters
from drkit.restore.cnpg.remade import remake
from drkit.restore.engine.action import Action
from drkit.restore.etcd import cluster, scrub
from drkit.restore.objects import awaited, owners
from drkit.restore.objects.apply import apply
from drkit.restore.objects.prove import prove
from drkit.restore.patches import apply_patches
from drkit.restore.sealed_objects import is_of_postgres
from drkit.restore.waking import (
    READY_SECONDS,
    databases_of,
    everything,
    hosts_of_databases,
    postgres_cluster,
    volume_claims,
)
from drkit.restore.wanted import ETCD, MANIFESTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.cluster.kube import Api, Object
    from drkit.restore.engine.action import Call
    from drkit.restore.machines import Machines
    from drkit.restore.new_cluster import NewCluster
    from drkit.restore.objects.apply import Transform
    from drkit.restore.objects.compare import Proof
    from drkit.restore.rebuild import Means
    from drkit.restore.sealed_objects import SealedObjects

_COMPLETE_SECONDS = 60.0
"""How long operators and k3s may take to recreate the objects that they manage."""
_OPERATORS_SECONDS = 120.0
"""How long operators may take to become ready after the databases are restored."""
_OWNERS_SECONDS = 20.0
"""How long a running operator may take to generate an object that owns a restored one."""
_LOOK_SECONDS = 2.0
_SHOWN = 20


class Applying:
    """The actions that apply and verify the backed-up objects."""

    def __init__(self, means: Means, machines: Machines, sealed: SealedObjects, new: NewCluster) -> None:
        self._means, self._machines, self._sealed, self._new = means, machines, sealed, new
        self._fresh = means.plan.mode == MANIFESTS

    def actions(self) -> dict[str, Action]:
        """Return the actions by name."""
        return {
            rebuild_plan.APPLY: Action(self._apply),
            rebuild_plan.POSTGRES: Action(self._postgres),
            rebuild_plan.OWNERS: Action(self._owners),
            rebuild_plan.PATCHES: Action(self._patch),
            rebuild_plan.OBJECTS: Action(self._compare),
        }

    def _apply(self, call: Call) -> dict[str, Any]:
        api, details = self._new.api(call), call.step.details
        expires = quarantine.expiry(details)
        admit = self._admitted(call)
        transform: Transform = admit
        if self._fresh:
            _record(api, call.restore)
            suspended = self._sealed.held(hosts_of_databases(self._means), volume_claims(details))
            transform = Held(suspended, admit)
        elif expires is not None:
            labels = quarantine.labels(call.restore, expires)
            rehearsal.make_namespaces(api, self._sealed.namespaces.values(), labels)
            transform = Labelled(labels, admit)
        for message in self._sealed.mentions()[:_SHOWN]:
            call.warn(message)
        result = apply(api, self._sealed.gathered(), transform)
        # Early, before operators find their Secrets unowned. Later steps report the owners that are still missing.
        owners.restore(api, self._dependents(of_postgres=False), seconds=0)
        for note in result.taken_over:
            call.note(f"{note.name}: took over field ownership: {note.why}")
        for note in result.replaced:
            call.note(f"{note.name}: recreated: {note.why}")
        return {"applied": result.applied, "equal": result.equal, "left_out": result.left_out, "left": len(result.left)}

    def _admitted(self, call: Call) -> Transform:
        """Return the rehearsal filter, or the identity function for a real restore."""
        expires = call.step.details.get("expires")
        return self._sealed.quarantine(naming.made(call.restore, expires=expires)) if expires else lambda obj: obj

    def _postgres(self, call: Call) -> dict[str, Any]:
        api, postgres = self._new.api(call), postgres_cluster(call.step.details["cluster"])
        if not self._fresh:
            return {"primary": clusters.make(api, postgres, call.restore).pod}
        secrets = [secret for secret in self._sealed.of(scrub.SECRETS) if secret["metadata"]["namespace"] == postgres.namespace]
        original = self._admitted(call)(self._sealed.postgres(postgres)) or {}
        replacement = remake(original, secrets, databases_of(self._means, postgres), call.restore)
        for warning in replacement.warnings:
            call.warn(f"{postgres}: {warning}")
        primary = clusters.make(api, postgres, call.restore, replacement)
        for pooler in self._sealed.of(scrub.POOLERS):
            spec, metadata = pooler.get("spec") or {}, pooler["metadata"]
            if ((spec.get("cluster") or {}).get("name"), metadata["namespace"]) == (postgres.name, postgres.namespace):
                path = scrub.POOLERS.object_path(metadata["namespace"], metadata["name"])
                api.apply(path, holds.hold(pooler), dry_run=False)
        return {"primary": primary.pod}

    def _dependents(self, *, of_postgres: bool) -> list[owners.Dependent]:
        return [dependent for dependent in self._sealed.dependents() if dependent.has_owner(scrub.CLUSTERS) == of_postgres]

    def _owners(self, call: Call) -> None:
        """Give CloudNativePG's Clusters their Secrets back, now that the databases are loaded.

        As soon as it owns the pooler's Secret, an operator before 1.28 creates ``public.user_search`` in every
        database. Any earlier, that would collide with the same function in the dumps.
        """
        api = self._new.api(call)
        if self._means.plan.mode == ETCD:
            dependents = owners.annotated(scrub.SECRETS, everything(api, scrub.SECRETS.path))
        elif self._fresh:
            dependents = self._dependents(of_postgres=True)
        else:
            dependents = self._sealed.dependents()  # a partial restore has no later step
        _restore_owners(api, dependents, call)

    def _patch(self, call: Call) -> dict[str, Any]:
        return {"patched": apply_patches(self._new.api(call), self._means.config.patches)}

    def _compare(self, call: Call) -> dict[str, Any]:
        """Check that all nodes are ready and no object is missing, and warn about differences.

        An operator that is not ready only causes a warning: the data is restored, and health URLs are checked later.

        Raises:
            VerificationFailed: an object is missing.
        """
        api = self._new.api(call)
        names = [self._machines.machine(name, call).name for name in self._machines.steps]
        cluster.wait_ready(api, names, READY_SECONDS)
        comparison = self._settled(api, call)
        missing = [f"{result.kind} {name}" for result in comparison.kinds for name in result.missing]
        if missing:
            raise VerificationFailed(
                f"backed-up objects are missing: {few(missing, _SHOWN)}",
                "apply them manually (drkit restore --only manifests --into DIR), then continue with --resume",
            )
        different = [
            f"{result.kind} {change.namespace}/{change.name}" for result in comparison.kinds for change in result.different
        ]
        if different:
            call.warn(f"objects differ from the backup: {few(different, _SHOWN)}")
        counts = {result.kind: result.found for result in comparison.kinds if result.sealed}
        operators = self._operators(api, call)
        if self._fresh:
            _restore_owners(api, self._dependents(of_postgres=False), call)
        return {"equal": comparison.equal, "nodes": names, "objects": counts, "operators": operators}

    def _operators(self, api: Api, call: Call) -> list[str]:
        """Wait for the backed-up operators and return the names of those that are ready."""
        entries = [entry for entry in self._sealed.gathered().entries if entry.phase is Phase.OPERATORS]
        unready = awaited.operators(api, entries, _OPERATORS_SECONDS)
        for entry, reason in unready.items():
            call.warn(f"{entry}: {reason}, after {_OPERATORS_SECONDS:.0f} s of waiting")
        return sorted(str(entry) for entry in entries if entry not in unready)

    def _settled(self, api: Api, call: Call) -> Proof:
        objects, started = self._sealed.gathered(), time.monotonic()
        unmodified = not self._sealed.namespaces and quarantine.expiry(call.step.details) is None
        details, admit = self._sealed.source.details if unmodified else None, self._admitted(call)
        while True:
            comparison = prove(api, objects, details, lambda obj: self._comparable(obj, admit))
            if comparison.complete or time.monotonic() - started > _COMPLETE_SECONDS:
                return comparison
            process.pause(_LOOK_SECONDS)

    def _comparable(self, obj: Object, admit: Transform) -> Object | None:
        """Skip CloudNativePG Clusters, which differ by design, and bare pods that were lost with their node."""
        if obj.get("kind") == scrub.CLUSTERS.kind and is_of_postgres(obj):
            return None
        return None if obj.get("kind") == "Pod" and not self._fresh else admit(obj)


class Held:
    """A transform that suspends the given workloads and defers CloudNativePG's Clusters and Poolers."""

    def __init__(self, held: frozenset[holds.Identity], admit: Transform) -> None:
        self._held, self._admit = held, admit

    def __call__(self, obj: Object) -> Object | None:
        admitted = None if is_of_postgres(obj) else self._admit(obj)
        if admitted is None:
            return None
        return holds.hold(admitted) if holds.identity(obj) in self._held else admitted


class Labelled:
    """A transform that adds a rehearsal's labels to Namespace objects."""

    def __init__(self, labels: Mapping[str, str], admit: Transform) -> None:
        self._labels, self._admit = labels, admit

    def __call__(self, obj: Object) -> Object | None:
        admitted = self._admit(obj)
        if admitted is None or admitted.get("kind") != "Namespace":
            return admitted
        metadata = admitted["metadata"]
        return {**admitted, "metadata": {**metadata, "labels": {**(metadata.get("labels") or {}), **self._labels}}}


def _restore_owners(api: Api, dependents: Sequence[owners.Dependent], call: Call) -> None:
    if unresolved := owners.restore(api, dependents, seconds=_OWNERS_SECONDS):
        call.warn(
            f"owner references not restored: {few(unresolved, _SHOWN)}; operators may ignore these objects"
            " until you add the owner to their metadata.ownerReferences"
        )


def _record(api: Api, restore: str) -> None:
    """Record the restore id in the cluster, or raise ``TargetNotEmpty`` if another restore owns it."""
    owner = cluster.restore_of(api)
    if owner not in {"", restore}:
        raise TargetNotEmpty(f"the cluster belongs to restore {owner}, not to {restore}", "use clean machines")
    api.apply(scrub.RECORD, scrub.record(restore), dry_run=False)
