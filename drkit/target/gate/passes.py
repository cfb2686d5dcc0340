"""Decide which namespaces the gate closes, and which of their pods get a pass. Nothing here changes the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cached_property

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import REQUIRED_LABEL, Object
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import ServiceView
from drkit.cluster.workloads.account_permissions import CHANGES_WORKLOADS, accounts_with, service_account
from drkit.cluster.workloads.cluster_pods import (
    ClusterPods,
    belongs_to,
    is_expected,
    is_on_node,
    split_workload,
    workload_of,
)
from drkit.cluster.workloads.database_clients import find_called_services
from drkit.cluster.workloads.helm_charts import expected_helm_pods, installs_application, release_namespace
from drkit.cluster.workloads.pod_specs import object_identity, selects
from drkit.common.values import Ref
from drkit.target.gate.data_users import claims_of, find_data_users, is_part_of_database
from drkit.target.gate.model import AwaitedData, Gate, GateStage, MissingProof, Passes, cron_job_in, name_prefix
from drkit.target.gate.required_pods import RequiredPods


class PodVerdicts:
    """What a gate's stage and awaited data mean for each pod of a cluster.

    Args:
        loaded: the awaited data that is complete by now. Only the pods that the restore needs stop waiting for it.

    Attributes:
        pods: the existing, the expected and the stopped pods.
    """

    def __init__(self, gate: Gate, cluster: ClusterPods, loaded: Collection[AwaitedData] = ()) -> None:
        self._gate = gate
        self._cluster = cluster
        self._loaded = {data.key for data in loaded}

        self.pods = [*cluster.existing(), *cluster.expected(), *expected_helm_pods(cluster), *gate.stopped_pods]
        self._data_users = find_data_users(cluster, self.pods, gate.awaits)

    def awaited_by(self, pod: Object) -> list[AwaitedData]:
        """Return the data without which a pod must not run."""
        if self._is_server(pod):
            return []
        if installs_application(pod):
            return self._awaited_in(release_namespace(pod))

        used = self._data_users.get(object_identity(pod), [])
        is_all_loaded = bool(used) and all(data.key in self._loaded for data in used)
        if is_all_loaded and self._is_needed_early(pod, used):
            return []

        if self._gate.stage is not GateStage.RESTORING:
            return used

        # A dump is loaded inside its workload, so that dump is no reason to stop it.
        return [data for data in used if not (data.location.server and belongs_to(pod, data.location.server))]

    def _awaited_in(self, namespace: str) -> list[AwaitedData]:
        """Return the data that a namespace has or uses, and that a chart's hook may need. Without a namespace: all."""
        pods = [pod for pod in self.pods if fields.namespace(pod) == namespace]
        used = [data for pod in pods for data in self._data_users.get(object_identity(pod), [])]
        return [data for data in self._gate.awaits if namespace in {"", data.location.namespace} or data in used]

    def may_start(self, pod: Object) -> bool:
        if self._awaits_proof(pod):
            return False
        if self._is_server(pod) or REQUIRED_LABEL in fields.labels(pod):
            return True
        if self.awaited_by(pod):
            return False

        return self._is_called_by_server(pod) or self._passes_stage(pod)

    def _awaits_proof(self, pod: Object) -> bool:
        if self._gate.missing_proof is MissingProof.POD_NETWORK:
            return not fields.at(pod, "spec", "hostNetwork")
        return self._gate.missing_proof is MissingProof.ALL

    def _passes_stage(self, pod: Object) -> bool:
        match self._gate.stage:
            case GateStage.REBUILDING:
                return pod in self._required
            case GateStage.LOADING:
                return not self._waits_for_the_end(pod)
            case GateStage.RESTORING:
                return self._is_unaffected(pod)
            case GateStage.WAITING:
                return True

    def updated_gate(self) -> Gate:
        """Return the gate with the namespaces and passes that follow from the verdicts."""
        gate = self._gate.replace(namespaces=tuple(sorted(self.closed_namespaces())))
        pods = [pod for pod in self.pods if gate.closes(fields.namespace(pod))]
        if not pods:
            return gate.replace(passes=Passes())

        return gate.replace(passes=self._issue_passes(pods))

    def closed_namespaces(self) -> set[str]:
        """Return the value of ``Gate.namespaces``."""
        gate = self._gate
        with_users = {fields.namespace(pod) for pod in self.pods if self.awaited_by(pod)}

        match gate.stage:
            case GateStage.REBUILDING:
                return set()
            case GateStage.LOADING:
                return self._data_namespaces | {fields.namespace(pod) for pod in self.pods if not self.may_start(pod)}
            case GateStage.RESTORING:
                return self._data_namespaces | with_users | {*gate.restored_namespaces}
            case GateStage.WAITING:
                return with_users

    def _issue_passes(self, pods: Sequence[Object]) -> Passes:
        passing = [pod for pod in pods if self.may_start(pod)]

        # Pods with the same prefix can differ, as during the update of a DaemonSet.
        unsafe_prefixes = {"", *(name_prefix(pod) for pod in pods if self.awaited_by(pod) or self._awaits_proof(pod))}
        prefixes = {name_prefix(pod) for pod in passing} - unsafe_prefixes
        named_pods = [pod for pod in passing if name_prefix(pod) not in prefixes]

        # A Job that exists already can have an earlier template than its CronJob.
        cron_jobs = {str(cron_job) for pod in passing if (cron_job := cron_job_of(pod))}
        cron_jobs -= {cron_job_in(prefix) for prefix in unsafe_prefixes}

        claims = [claim for pod in passing for claim in claims_of(pod)]

        return Passes(
            pods=_sorted_names(fields.qualified_name(pod) for pod in named_pods),
            prefixes=_sorted_names(prefixes),
            claims=_sorted_names([*claims, *self._first_database_claims()]),
            cron_jobs=_sorted_names(cron_jobs),
            provisioners=_sorted_names(
                f"system:serviceaccount:{namespace}:{name}" for namespace, name in self._required.provisioners
            ),
        )

    def _first_database_claims(self) -> set[Ref]:
        """Return the claims with which the recreated PostgreSQL clusters start. An early pass saves them a refusal."""
        if self._gate.stage is not GateStage.REBUILDING:
            return set()

        locations = [data.location for data in self._gate.awaits]
        first_claims = {location.first_claim for location in locations if location.first_claim}
        awaited_claims = {claim for location in locations for claim in location.claims}

        return first_claims - awaited_claims

    def _is_needed_early(self, pod: Object, used: Sequence[AwaitedData]) -> bool:
        """Return whether the restore of other data may wait for a pod that has data of its own."""
        has_only_node_state = all(data.location.host_path for data in used)
        if has_only_node_state and pod in self._required:
            return True

        return self._is_called_by_server(pod) or self._required.is_component(pod)

    def _is_server(self, pod: Object) -> bool:
        return any(belongs_to(pod, server) for server in self._gate.servers)

    def _is_called_by_server(self, pod: Object) -> bool:
        """Return whether the workload of a dump may need this pod to become ready, as it needs its cache."""
        if not any(selects(service, pod) for service in self._called_services):
            return False

        has_own_dump = any(data.location.server and belongs_to(pod, data.location.server) for data in self._gate.awaits)
        return not (has_own_dump or self._required.disrupts_rebuild(pod))

    def _waits_for_the_end(self, pod: Object) -> bool:
        """Return whether a pod is a controller that could change an application whose volume is still loading."""
        if pod in self._required:
            return False

        changes_workloads = service_account(pod) in self._workload_managers
        return changes_workloads or self._required.disrupts_rebuild(pod)

    def _is_unaffected(self, pod: Object) -> bool:
        """Return whether a pod may start in a running cluster. A new one could use the data in an unknown way."""
        # The old passes let the replacement of a running pod through.
        was_let_through = self._gate.closes(fields.namespace(pod)) and not self._gate.holds(pod)
        if is_on_node(pod) or was_let_through:
            return True

        serves_dump = object_identity(pod) in self._data_users
        return not serves_dump and (is_part_of_database(pod) or pod in self._required)

    @cached_property
    def _called_services(self) -> list[Object]:
        servers = [pod for pod in self.pods if self._is_server(pod)]
        if not servers:
            return []

        services = self._cluster.objects(ServiceView.resource)
        config_maps = self._cluster.objects(ConfigMapView.resource)
        secrets = self._cluster.objects(SecretView.resource)
        return list(find_called_services(servers, services, config_maps, secrets))

    @cached_property
    def _data_namespaces(self) -> set[str]:
        return {data.location.namespace for data in self._gate.awaits} - {""}

    @cached_property
    def _required(self) -> RequiredPods:
        return RequiredPods(self._cluster, self.pods)

    @cached_property
    def _workload_managers(self) -> set[Ref]:
        return accounts_with(CHANGES_WORKLOADS, self._cluster, self._data_namespaces)


def cron_job_of(pod: Object) -> Ref | None:
    """Return the CronJob that an expected pod stands for, if any."""
    workload = workload_of(pod)
    kind, name = split_workload(workload)
    return Ref(workload.namespace, name) if kind == "CronJob" else None


def is_refused(pod: Object, gate: Gate) -> bool:
    """Return whether a gate keeps an expected pod from being created. Other pods are created, and stay Pending."""
    if not is_expected(pod):
        return False

    if cron_job := cron_job_of(pod):
        return gate.closes(cron_job.namespace) and str(cron_job) not in gate.passes.cron_jobs

    names_its_node = bool(fields.text(pod, "spec", "nodeName"))
    return names_its_node and gate.holds(pod)


def _sorted_names(names: Iterable[object]) -> tuple[str, ...]:
    return tuple(sorted({str(name) for name in names}))
