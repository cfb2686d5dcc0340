"""Whether the isolation explains why a workload does not work. If it does, the application is *not judged*.

A blocked request alone explains nothing: most programs send telemetry, or look for updates. So all of this must hold:

1. The cluster has started the pod's programs.
2. This very workload has tried to reach something outside.
3. The end of its log names that destination or a network error, and no rejected login or missing file.
4. The log does not go on to a network error inside the cluster, or to a crash with another reason.

A workload also cannot start without a static volume outside the nodes, which a real restore would mount again.
A workload that calls such a workload inherits its needs. Logs may have secrets, so they are only searched.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import ServiceView, SliceView
from drkit.cluster.workloads.claims import pod_claims
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.cluster.workloads.database_clients import find_called_services
from drkit.cluster.workloads.pod_specs import selects
from drkit.common.process import DeadlineExceeded
from drkit.common.values import Ref
from drkit.restore.rehearsal.workloads import container_statuses, why_not_started
from drkit.sources.objects.ready_pods import group_pods, is_ready
from drkit.target.isolation.attempts import BlockedAttempt
from drkit.target.isolation.sentry.lookups import placeholder_of
from drkit.target.isolation.sentry.settings import LOOKUP

NEEDS_OUTSIDE = "drkit.dev/needs-outside"
"""A pod with this annotation and the value ``true`` needs no evidence in its log."""

_NETWORK_ERROR = re.compile(
    r"name resolution|no such host|server misbehaving|unknownhost|not resolve|getaddrinfo|name or service not known"
    r"|unreach|no route to host|connection refused|econnrefused|timed ?out|deadline exceeded"
    r"|(i/o|connect|connection) timeout(?![=:] ?\d)|timeout ?(error|exception|expired|exceeded)",
    re.IGNORECASE,
)
_OWN_FAULT = re.compile(r"authentication failed|access denied|wrongpass|no such file|enoent", re.IGNORECASE)
_CRASH = re.compile(r"(?i:\b(panic|fatal|segmentation fault)\b)|^[\w.]+(Error|Exception)\b")
_IPV4_ADDRESS = re.compile(r"\b\d{1,3}(?:\.\d{1,3}){3}\b(?!:53\b)")
"""A failed lookup names the cluster's DNS server, which is not its destination."""

_LOG_SECONDS = 60.0
# Arguments: the namespace, the pod, and its containers. One that has just restarted has not logged its error yet.
# The frames of a stack trace are left out, because they would displace its message.
_LOG_SCRIPT = """
namespace=$1 pod=$2
shift 2
for container; do
    for previous in true false; do
        k3s kubectl logs -n "$namespace" "$pod" -c "$container" --previous=$previous --tail=300 --limit-bytes=1048576 |
            grep -a -v -E '^[[:space:]]+(at|from) ' | tail -n 20 | tail -c 65536
    done
done
"""


def read_log_end(k3s_server: Node, pod: Object) -> str:
    """Return the last lines of a pod's containers; if some are not ready, only theirs. Empty if there are none."""
    statuses = container_statuses(pod)
    suspects = [status for status in statuses if not status.get("ready")] or statuses
    names = [fields.text(status, "name") for status in suspects]

    argv = ["sh", "-c", _LOG_SCRIPT, "sh", *fields.namespaced_name(pod), *names]
    try:
        return k3s_server.run(argv, deadline=_LOG_SECONDS).stdout.decode(errors="replace")
    except DeadlineExceeded:
        return ""


class OutsideNeeds:
    """The needs of the workloads of a rehearsal, at one moment. ``withheld_claims`` get no volume in it."""

    def __init__(
        self,
        cluster: ClusterPods,
        attempts: Sequence[BlockedAttempt],
        read_log: Callable[[Object], str],
        withheld_claims: Collection[Ref] = (),
    ) -> None:
        self._cluster = cluster
        self._attempts = attempts
        self._lookups = [attempt for attempt in attempts if _is_service_lookup(attempt)]
        self._read_log = read_log
        self._withheld_claims = withheld_claims
        self._pods = group_pods(cluster.existing())
        self._needs: dict[Ref, set[str]] = {}

    def of_workload(self, workload: Ref) -> set[str]:
        """Return the blocked destinations that can explain why a workload does not work; none if it is broken."""
        if workload not in self._needs:
            self._needs[workload] = set()  # two workloads may call each other
            self._needs[workload] = self._explain(self._pods.get(workload, ()))

        return self._needs[workload]

    def behind(self, services: Sequence[Object]) -> set[str]:
        """Return the needs of the workloads to which these Services lead, and the blocked hosts to which they lead."""
        hosts = {host for service in services for host in self._hosts_of(service)}
        blocked = {attempt.destination for attempt in self._attempts if attempt.host in hosts}

        return blocked | {need for workload in self._selected_by(services) for need in self.of_workload(workload)}

    def _hosts_of(self, service: Object) -> Iterator[str]:
        """Yield where a Service without pods leads."""
        if fields.strings(service, "spec", "selector"):
            return

        yield fields.text(service, "spec", "externalName").rstrip(".")
        for endpoints in map(SliceView.of, self._cluster.objects(SliceView.resource)):
            if endpoints.service == fields.namespaced_name(service):
                yield from (address for endpoint in endpoints.endpoints for address in endpoint.addresses)

    def _selected_by(self, services: Iterable[Object]) -> set[Ref]:
        return {ref for service in services for ref, pods in self._pods.items() if selects(service, pods[0])}

    def _explain(self, pods: Sequence[Object]) -> set[str]:
        claims = {Ref(fields.namespace(pod), name) for pod in pods for name in pod_claims(pod).values()}
        withheld = claims.intersection(self._withheld_claims)
        if withheld and not any(fields.text(pod, "spec", "nodeName") for pod in pods):
            return {f"the live volume of {claim}" for claim in withheld}

        if shares := self._blocked_shares(pods):
            return shares
        if not pods or any(why_not_started(pod) for pod in pods):
            return set()

        pod = min(pods, key=is_ready)
        attempts = [attempt for attempt in self._attempts if (attempt.namespace, attempt.workload) == workload_of(pod)]
        destinations = {attempt.destination for attempt in attempts}
        inherited = self._inherited_needs(pod)

        is_declared = fields.text(pod, "metadata", "annotations", NEEDS_OUTSIDE) == "true"
        if is_declared or not (destinations or inherited or self._lookups):
            return destinations | inherited

        return self._shown_by_log(self._read_log(pod), attempts, inherited)

    def _blocked_shares(self, pods: Sequence[Object]) -> set[str]:
        """Return the NFS servers that waiting pods name in their own spec. Their node has tried to reach these."""
        waiting = [pod for pod in pods if fields.text(pod, "status", "phase") == "Pending"]
        volumes = [volume for pod in waiting for volume in fields.items(pod, "spec", "volumes")]

        servers = {fields.text(volume, "nfs", "server") for volume in volumes}
        return {attempt.destination for attempt in self._attempts if attempt.host in servers}

    def _shown_by_log(self, log: str, attempts: Sequence[BlockedAttempt], inherited: set[str]) -> set[str]:
        if _OWN_FAULT.search(log):
            return set()
        if not inherited:
            log = self._after_inside_errors(log)
        log = _after_other_crashes(log, [*attempts, *self._lookups])

        if named := {attempt.destination for attempt in attempts if _is_named(attempt, log)}:
            return named | inherited

        # Only the log shows who has asked the cluster's DNS for an SRV record, because no connection follows.
        if named := {lookup.destination for lookup in self._lookups if lookup.host in log}:
            return named | inherited

        destinations = {attempt.destination for attempt in attempts}
        return destinations | inherited if _NETWORK_ERROR.search(log) else set()

    def _after_inside_errors(self, log: str) -> str:
        """Return what follows the last failure to reach a Service. The isolation blocks none that has pods."""
        services = map(ServiceView.of, self._cluster.objects(ServiceView.resource))
        inside = {service.cluster_ip for service in services if service.selector}

        remaining = []
        for line in log.splitlines():
            remaining.append(line)
            if _NETWORK_ERROR.search(line) and inside.intersection(_IPV4_ADDRESS.findall(line)):
                remaining.clear()

        return "\n".join(remaining)

    def _inherited_needs(self, pod: Object) -> set[str]:
        objects = self._cluster.objects
        services = find_called_services(
            [pod],
            objects(ServiceView.resource),
            objects(ConfigMapView.resource),
            objects(SecretView.resource),
            any_namespace=True,
        )

        down = [ref for ref in self._selected_by(services) if not any(map(is_ready, self._pods[ref]))]
        return {need for workload in down for need in self.of_workload(workload)}


def _after_other_crashes(log: str, attempts: Sequence[BlockedAttempt]) -> str:
    """Return what follows the last crash that does not blame the network. The program has survived all before it."""
    remaining = []
    for line in log.splitlines():
        remaining.append(line)

        blames_network = _NETWORK_ERROR.search(line) or any(_is_named(attempt, line) for attempt in attempts)
        if _CRASH.search(line) and not blames_network:
            remaining.clear()

    return "\n".join(remaining)


def _is_service_lookup(attempt: BlockedAttempt) -> bool:
    """Return whether it asks for an SRV record, whose name starts with an underscore (RFC 2782)."""
    return attempt.protocol == LOOKUP and attempt.host.startswith("_")


def _is_named(attempt: BlockedAttempt, log: str) -> bool:
    """Many programs log only the address that they have got for a name."""
    return attempt.host in log or placeholder_of(attempt.host) in _IPV4_ADDRESS.findall(log)
