"""The step that recreates a CloudNativePG cluster, or goes on without one that the API server refuses."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api_errors import DENIALS
from drkit.common.errors import KubeRefused, PreflightFailed, RestoreFailed
from drkit.common.values import Ref
from drkit.sources.k3s.restore.stale_objects import POOLERS, SECRETS
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, admission_filter
from drkit.sources.objects.restore.object_selection import MANIFESTS_SOURCE, ObjectEntry
from drkit.sources.objects.restore.object_steps import by_selector, try_apply
from drkit.sources.objects.restore.refused_objects import CONTINUE_HINT, may_omit_data, refusal_lookup
from drkit.sources.objects.restore.suspend_workloads import suspend
from drkit.sources.postgres.restore.cnpg_clone import create_or_clone
from drkit.sources.postgres.restore.cnpg_spec import ReplacementCluster, build_replacement, find_incompatibilities
from drkit.sources.postgres.restore.database_steps import CreatedCluster, planned_databases, planned_loads
from drkit.steps.request import RestoreMode
from drkit.steps.step import RestoreContext, Step, StepCall
from drkit.target.admin_api import admin_api

_CLUSTER_DEFINITION: Final = "manifests/-/customresourcedefinitions.apiextensions.k8s.io/clusters.postgresql.cnpg.io"


class RecreateCluster(Step):
    """Its source has the cluster's roles and, after a recovery from the WAL, its files."""

    action = "postgres"
    title = "recreate the CloudNativePG cluster and wait for its primary"
    blocks_only_dependents = True

    cluster: Ref

    @property
    def subject(self) -> str:
        return str(self.cluster)

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if MANIFESTS_SOURCE not in context.sources:
            return
        problems = []
        for cluster in context.plan.pending.clusters:
            manifest = context.shared(BackedUpObjects).find_cnpg_cluster(cluster)
            databases = planned_databases(context, cluster)
            problems += [f"{cluster}: {problem}" for problem in find_incompatibilities(manifest, databases)]
        if problems:
            raise PreflightFailed(
                "\n".join(problems), "change the Cluster before the next backup, or exclude its databases with --only"
            )

    def run(self, call: StepCall) -> CreatedCluster:
        if call.context.plan.mode is RestoreMode.ETCD:
            return self._create_or_omit(call, None)  # the replacement was recorded when the old Cluster was removed
        created = self._create_or_omit(call, self._build_replacement(call))
        return created.replace(refused=by_selector(self._create_poolers(call)))

    def _build_replacement(self, call: StepCall) -> ReplacementCluster:
        context, backup = call.context, call.context.shared(BackedUpObjects)
        secrets = [secret for secret in backup.of_kinds(SECRETS) if fields.namespace(secret) == self.cluster.namespace]
        original = admission_filter(context)(backup.find_cnpg_cluster(self.cluster)) or {}
        replacement = build_replacement(original, secrets, planned_databases(context, self.cluster), context.restore_id)
        for warning in replacement.warnings:
            call.warn(f"{self.cluster}: {warning}")
        return replacement

    def _create_or_omit(self, call: StepCall, replacement: ReplacementCluster | None) -> CreatedCluster:
        api, refusal = admin_api(call), refusal_lookup(call.context)
        reason = refusal(_CLUSTER_DEFINITION) or refusal(f"manifests/-/namespaces/{self.cluster.namespace}")
        if reason and not call.is_retry and may_omit_data(call, refused=True):
            return self._omit(call, f"its CRD or namespace was refused: {reason}")
        try:
            cloned = create_or_clone(api, call, self.cluster, replacement)
        except (KubeRefused, RestoreFailed) as error:
            if error.transient:
                raise
            reason = error.reason if isinstance(error, KubeRefused) else error.message
            if not may_omit_data(call, refused=isinstance(error, KubeRefused) and error.status in DENIALS):
                raise RestoreFailed(reason, f"{error.hint}\n{CONTINUE_HINT}".strip()) from error
            return self._omit(call, reason)
        return CreatedCluster(cluster=self.cluster, cloned=cloned)

    def _omit(self, call: StepCall, reason: str) -> CreatedCluster:
        retry = "stop its clients and create it empty; to get its manifest: drkit extract --only manifests --into DIR"
        call.partial(f"Cluster {self.cluster}", reason=reason, retry=retry)
        for load in planned_loads(call.context.plan, self.cluster):
            retry = call.context.retry_command(load.source)
            call.partial(load.source, reason=f"Cluster {self.cluster} was not restored", retry=retry)
        return CreatedCluster(cluster=self.cluster, skipped=True)

    def _create_poolers(self, call: StepCall) -> Mapping[ObjectEntry, str]:
        """Create the Cluster's Poolers, suspended, and return those that were refused."""
        objects = call.context.shared(BackedUpObjects).load()
        poolers = [
            entry
            for entry in objects.entries
            if (entry.kind.group, entry.kind.kind) == (POOLERS.group, POOLERS.kind)
            and Ref(entry.namespace, fields.text(objects.load(entry), "spec", "cluster", "name")) == self.cluster
        ]
        return try_apply(admin_api(call), replace(objects, entries=poolers), suspend, in_use=True)[1] if poolers else {}
