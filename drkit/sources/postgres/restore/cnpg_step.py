"""The step that recreates a CloudNativePG cluster, before its roles and databases are loaded.

The new Cluster's manifest, the *replacement*, is the original with another bootstrap. The restore's mode decides:

- ``ETCD``: an earlier step has removed the Cluster of the restored datastore, and recorded its replacement.
- ``MANIFESTS``: the replacement is built from the exported objects, and the Cluster's Poolers are created with it.
- ``PARTIAL``: the replacement is built likewise, but a Cluster that still exists is left alone, unless it is broken.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from drkit.cluster import cnpg
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.cluster.kube.api_errors import DENIALS
from drkit.cluster.kube.resources import CLUSTERS, POOLERS, SECRETS
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.common.errors import KubeRefused, PreflightFailed, PrerequisiteRefused, RestoreFailed
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.interfaces.saved_state import LIVE_DATA
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, admission_filter
from drkit.sources.objects.restore.cnpg_objects import CreatedCluster
from drkit.sources.objects.restore.refused_objects import refusal_lookup
from drkit.sources.objects.restore.selection import ObjectEntry, object_selector
from drkit.sources.objects.restore.steps import by_selector, try_apply
from drkit.sources.postgres.restore.cnpg_recreate import (
    PRIMARY_TIMEOUT_SECONDS,
    create_cluster,
    is_created_by,
    retire_cluster,
)
from drkit.sources.postgres.restore.cnpg_spec import ReplacementCluster, build_replacement, find_incompatibilities
from drkit.sources.postgres.restore.database_steps import planned_databases, planned_loads
from drkit.sources.volumes.storage_waits import awaiting_storage
from drkit.steps.base import RestoreContext, RestorePlan, Step, StepCall
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.request import RestoreMode
from drkit.target.admin_api import admin_api
from drkit.target.live_objects import MANIFESTS_SOURCE

_log = logging.getLogger(__name__)

_CREATE_HINT: Final = "create the Cluster empty (for its manifest: drkit extract manifests --output DIR)"
_CLUSTER_DEFINITION: Final = "manifests/-/customresourcedefinitions.apiextensions.k8s.io/clusters.postgresql.cnpg.io"


class RecreateCluster(Step):
    """Creates an empty Cluster. The step's source has the cluster's roles, and is empty if they have no backup."""

    action = "postgres"
    title = "recreate the CloudNativePG cluster and wait for its primary"
    prepares_retry = True
    stakes = (LIVE_DATA,)

    cluster: Ref
    broken: str = ""
    """Why an undo cannot use the Cluster that exists, and so replaces it."""

    @property
    def subject(self) -> str:
        return str(self.cluster)

    @property
    def can_be_given_up(self) -> bool:
        return True

    def sources_at_stake(self, plan: RestorePlan) -> tuple[str, ...]:
        return tuple(load.source for load in planned_loads(plan, self.cluster))

    def is_deployed(self, context: RestoreContext) -> bool:
        """Return whether a refill has found the Cluster, and so does not take it from the backup."""
        refill = context.survey.refill
        return refill is not None and object_selector(CLUSTERS, *self.cluster) not in (refill.objects or ())

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        if MANIFESTS_SOURCE not in context.sources:
            return

        problems = []
        for step in context.plan.steps_of(cls):
            if step.is_only_for(context.request.give_up, context.plan) or step.is_deployed(context):
                continue

            cluster = step.cluster
            manifest = context.shared(BackedUpObjects).find_cnpg_cluster(cluster)
            databases = planned_databases(context, cluster)
            problems += [f"{cluster}: {problem}" for problem in find_incompatibilities(manifest, databases)]

        if problems:
            raise PreflightFailed(
                "\n".join(problems),
                "change the Cluster before the next backup, or name each of its databases with --give-up",
            )

    def list_changes(self, context: RestoreContext) -> Iterator[PlannedChange]:  # noqa: ARG002 - the survey has looked
        if self.broken:
            yield PlannedChange(
                f"replace the Cluster {self.cluster} with all its databases, because {self.broken};"
                " keep its files in their PersistentVolumes"
            )

    def run(self, call: StepCall) -> CreatedCluster:
        if self.is_deployed(call.context):
            self._wait_for_primary(call)
            return CreatedCluster(cluster=self.cluster, skipped=True)

        if call.context.plan.mode is RestoreMode.ETCD:
            return self._create(call, None)  # the replacement was recorded when the old Cluster was removed

        if self.broken:
            self._remove_broken(call)
            return self._create(call, self._build_replacement(call))

        if call.context.plan.mode is RestoreMode.PARTIAL:
            live = get_if_exists(admin_api(call), CLUSTERS.object_path(*self.cluster))
            if live and not is_created_by(live, call.context.restore_id):
                _log.info("not recreating Cluster %s: it exists", self.cluster)
                return CreatedCluster(cluster=self.cluster, skipped=True)
            return self._create(call, self._build_replacement(call))

        created = self._create(call, self._build_replacement(call))
        return created.replace(refused=by_selector(self._create_poolers(call)))

    def _remove_broken(self, call: StepCall) -> None:
        api = admin_api(call)
        live = get_if_exists(api, CLUSTERS.object_path(*self.cluster))
        if live and is_created_by(live, call.context.restore_id):
            return

        for volume in retire_cluster(api, self.cluster):
            call.note(
                f"the previous files of {self.cluster} are kept in the PersistentVolume {volume};"
                " delete it and its files when you no longer need them"
            )

    def _wait_for_primary(self, call: StepCall) -> None:
        def check_primary() -> None:
            primary = cnpg.current_primary(admin_api(call), self.cluster)
            if isinstance(primary, str):  # the reason why there is no primary
                raise NotReady(primary)

        namespace, name = self.cluster
        hint = f"inspect it: kubectl describe clusters.postgresql.cnpg.io -n {namespace} {name}"
        with awaiting_storage(admin_api(call), call.context, namespace, self._is_own_claim):
            wait_for(str(self.cluster), check_primary, seconds=PRIMARY_TIMEOUT_SECONDS, error=RestoreFailed, hint=hint)

    def _is_own_claim(self, claim: Object) -> bool:
        return fields.labels(claim).get(CLUSTER_LABEL) == self.cluster.name

    def _build_replacement(self, call: StepCall) -> ReplacementCluster:
        context = call.context
        backup = context.shared(BackedUpObjects)
        secrets = [secret for secret in backup.of_kinds(SECRETS) if fields.namespace(secret) == self.cluster.namespace]
        original = admission_filter(context)(backup.find_cnpg_cluster(self.cluster)) or {}

        replacement = build_replacement(original, secrets, planned_databases(context, self.cluster), context.restore_id)
        for warning in replacement.warnings:
            call.warn(f"{self.cluster}: {warning}")

        return replacement

    def _create(self, call: StepCall, replacement: ReplacementCluster | None) -> CreatedCluster:
        api = admin_api(call)

        # PrerequisiteRefused lets the restore go on without this Cluster's databases. A retry asks the API server
        # anyway, because the user may have created the CRD or the namespace since.
        refusal = refusal_lookup(call.context)
        reason = refusal(_CLUSTER_DEFINITION) or refusal(f"manifests/-/namespaces/{self.cluster.namespace}")
        if reason and not call.is_retry:
            raise PrerequisiteRefused(
                f"Cluster {self.cluster}: its CRD or namespace was refused: {reason}", _CREATE_HINT
            )

        try:
            with awaiting_storage(api, call.context, self.cluster.namespace, self._is_own_claim):
                create_cluster(api, self.cluster, call.context.restore_id, replacement)
        except KubeRefused as error:
            if error.status in DENIALS:
                raise PrerequisiteRefused(
                    f"Cluster {self.cluster} was refused: {error.reason}", _CREATE_HINT
                ) from error
            raise

        return CreatedCluster(cluster=self.cluster)

    def _create_poolers(self, call: StepCall) -> Mapping[ObjectEntry, str]:
        """Create the Cluster's Poolers, and return those that were refused."""
        objects = call.context.shared(BackedUpObjects).load()

        def is_pooler_of_cluster(entry: ObjectEntry) -> bool:
            if (entry.kind.group, entry.kind.kind) != (POOLERS.group, POOLERS.kind):
                return False
            cluster_name = fields.text(objects.load(entry), "spec", "cluster", "name")
            return Ref(entry.namespace, cluster_name) == self.cluster

        poolers = [entry for entry in objects.entries if is_pooler_of_cluster(entry)]
        if not poolers:
            return {}

        _, refused = try_apply(admin_api(call), replace(objects, entries=poolers), lambda pooler: pooler, in_use=True)
        return refused
