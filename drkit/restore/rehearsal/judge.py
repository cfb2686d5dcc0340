"""Judge the running applications of a rehearsal: their workloads, their sites, and the user's own checks.

All checks are repeated together until they pass or the time is up, so a broken application delays no other. Only then
is each remaining problem compared with what the isolation has blocked.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import urlsplit

from drkit.availability.drill.target_cluster import DrillCluster
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import list_items
from drkit.cluster.kube.resources import PODS
from drkit.cluster.views.network import ServiceView
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.errors import KubeUnreachable, NodeUnreachable
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated, shorten
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.restore.engine.rehearsal_record import Aspect, Check
from drkit.restore.rehearsal.backends import services_behind
from drkit.restore.rehearsal.outside_needs import OutsideNeeds, read_log_end
from drkit.restore.rehearsal.own_checks import pods_for, run_check
from drkit.restore.rehearsal.production import Production
from drkit.restore.rehearsal.sites import PublicSite, SiteRequests, SiteResult
from drkit.restore.rehearsal.workloads import check_workloads, find_own_pulls, seconds_to_crash
from drkit.sources.objects.ready_pods import count_ready, group_pods, is_ready, lasting_workload
from drkit.sources.volumes.outside_storage import withheld_claims
from drkit.target.isolation.attempts import BlockedAttempt, read_blocked_attempts
from drkit.target.traffic.model import recorded_traffic

STABLE_SECONDS = 10.0
"""How long a workload has to stay ready. A pod without a readiness probe is ready until its program crashes."""

_MAX_CRASH_SECONDS = 180.0
_POLL_SECONDS = 2.0
_NOTE_SECONDS = 30.0
_MAX_NAMED = 5
_MAX_PROBLEM_CHARS = 400
_MOUNT_FAILURES = "/api/v1/events?fieldSelector=reason%3DFailedMount"
_PULLS = "/api/v1/events?fieldSelector=reason%3DPulling"

_CheckId = tuple[str, Aspect, str]


@dataclass(frozen=True, kw_only=True)
class Judgment:
    """The checks, and the blocked attempts. ``working_at`` is when the last passing check began to pass (monotonic)."""

    checks: Sequence[Check]
    attempts: Sequence[BlockedAttempt]
    working_at: float


@dataclass
class CheckHistory:
    """Since when each check has passed without a break, on the monotonic clock."""

    passing_since: dict[_CheckId, float] = field(default_factory=dict)
    _last_problems: dict[_CheckId, str] = field(default_factory=dict)

    def observe(self, check: Check, now: float, *, crashed_after: float = 0.0) -> Check:
        """Record a result, and return it. A workload that has not been ready for long enough keeps a problem.

        Args:
            crashed_after: the seconds for which a crashing workload last ran. It has to outlast them.
        """
        key = _id_of(check)
        if check.problem:
            self.passing_since.pop(key, None)
            self._last_problems[key] = check.problem
            return check

        since = self.passing_since.setdefault(key, now)
        required = STABLE_SECONDS + min(crashed_after, _MAX_CRASH_SECONDS)
        if check.aspect is Aspect.WORKLOADS and now - since < required:
            return check.replace(problem=self._last_problems.get(key, "it has only just become ready"))
        return check


def _id_of(check: Check) -> _CheckId:
    return check.application, check.aspect, check.subject


class Judge:
    """One judgment of a rebuilt cluster. A site or a command that has passed once is not tried again."""

    def __init__(
        self, cluster: DrillCluster, production: Production, sites: Sequence[PublicSite], reporter: Reporter
    ) -> None:
        self._cluster = cluster
        self._reporter = reporter
        self._topology = production.topology
        self._ready_in_production = count_ready(production.of_kind(PODS))

        self._sites = dict.fromkeys(sites, SiteResult("it was not requested"))
        self._own_checks = dict(enumerate(cluster.config.rehearsal.checks, 1))
        self._own_problems = dict.fromkeys(self._own_checks, "it was not run")
        self._workloads: list[Check] = []

        self._history = CheckHistory()
        self._noted_at = time.monotonic()

    def run(self, seconds: float) -> Judgment:
        """Wait up to ``seconds`` for all checks to pass. Raise ``DrkitError`` if the cluster cannot be read."""
        started = time.monotonic()
        if not poll(self._try_round, seconds=seconds + STABLE_SECONDS, interval=_POLL_SECONDS):
            self._check_round()

        attempts = read_blocked_attempts(self._cluster.kube, self._cluster.nodes)
        checks = list(self._explain(attempts))

        times = [self._history.passing_since[_id_of(check)] for check in checks if not check.problem]
        return Judgment(checks=checks, attempts=attempts, working_at=max(times, default=started))

    def _try_round(self) -> bool:
        try:
            return self._check_round()
        except (KubeUnreachable, NodeUnreachable) as error:  # all applications are starting at once
            self._reporter.warn(error.message)
            return False

    def _check_round(self) -> bool:
        """Repeat the checks, and return whether no further round could improve them."""
        objects = ClusterPods(self._cluster.kube)
        self._workloads = list(self._check_workloads(objects))

        if waiting_sites := [site for site, result in self._sites.items() if result.problem]:
            self._sites |= SiteRequests(self._cluster.nodes, objects).check_all(waiting_sites)

        for number, check in self._own_checks.items():
            if self._own_problems[number]:
                self._own_problems[number] = run_check(check, self._cluster.kube, objects)

        others = self._observe([*map(self._site_check, self._sites), *map(self._own_check, self._own_checks)])
        waiting = [check for check in (*self._workloads, *others) if check.problem and not check.is_undecided]
        self._note_progress(waiting)
        return not waiting

    def _check_workloads(self, objects: ClusterPods) -> Iterator[Check]:
        pods = group_pods(objects.existing())

        for check in check_workloads(self._ready_in_production, objects):
            crashed_after = seconds_to_crash(pods.get(Ref(check.application, check.subject), ()))
            yield self._history.observe(check, time.monotonic(), crashed_after=crashed_after)

    def _observe(self, checks: Iterable[Check]) -> list[Check]:
        return [self._history.observe(check, time.monotonic()) for check in checks]

    def _site_check(self, site: PublicSite) -> Check:
        problem = self._sites[site].problem
        return Check(application=site.application, aspect=Aspect.NAMES, subject=site.label, problem=problem)

    def _own_check(self, number: int) -> Check:
        workload = Ref.parse(self._own_checks[number].workload)
        subject = f"check {number} in {workload.name}"
        problem = self._own_problems[number]
        return Check(application=workload.namespace, aspect=Aspect.OWN, subject=subject, problem=problem)

    def _note_progress(self, waiting: Sequence[Check]) -> None:
        if waiting and time.monotonic() - self._noted_at >= _NOTE_SECONDS:
            names = [f"{check.application} ({check.subject})" for check in waiting]
            self._reporter.note(f"waiting for {join_truncated(names, _MAX_NAMED)}")
            self._noted_at = time.monotonic()

    def _explain(self, attempts: Sequence[BlockedAttempt]) -> Iterator[Check]:
        """Yield all checks, each with the blocked destinations that can explain its problem."""
        objects = ClusterPods(self._cluster.kube)
        k3s_server = self._cluster.nodes[self._cluster.k3s_servers[0]]
        needs = OutsideNeeds(objects, attempts, partial(read_log_end, k3s_server), withheld_claims(self._topology))
        mount_failures = self._read_mount_failures(objects)
        own_pulls = self._read_own_pulls(objects)

        for check in self._workloads:
            workload = Ref(check.application, check.subject)
            if not check.problem and workload in own_pulls:
                problem = f"its image came from {own_pulls[workload]}, which is lost with the live cluster"
                yield check.replace(problem=problem, is_undecided=True)
            elif not check.problem:
                yield check
            elif found := needs.of_workload(workload):
                yield _with_needs(check, found)
            else:
                problem = ": ".join(filter(None, (check.problem, mount_failures.get(workload))))
                yield check.replace(problem=shorten(problem, _MAX_PROBLEM_CHARS))

        for site, result in self._sites.items():
            host = urlsplit(site.url).hostname or ""
            services = list(services_behind(host, objects)) if result.is_routed else []
            services += [
                obj for obj in objects.objects(ServiceView.resource) if site.service == fields.namespaced_name(obj)
            ]
            yield _with_needs(self._site_check(site), needs.behind(services))

        for number, own_check in self._own_checks.items():
            pods = pods_for(own_check, objects)
            could_not_run = self._own_problems[number] and pods and not any(map(is_ready, pods))
            found = needs.of_workload(lasting_workload(pods[0])) if could_not_run else set()
            yield _with_needs(self._own_check(number), found)

    def _read_own_pulls(self, objects: ClusterPods) -> dict[Ref, str]:
        hosts = {name.name for name in recorded_traffic(self._topology).names if not name.is_hidden}
        return find_own_pulls(objects.existing(), list_items(self._cluster.kube, _PULLS), hosts)

    def _read_mount_failures(self, objects: ClusterPods) -> dict[Ref, str]:
        """Return the kubelet's message by workload. The status of such a pod says only that it is being created."""
        events = list_items(self._cluster.kube, _MOUNT_FAILURES)
        messages = {fields.text(event, "involvedObject", "uid"): fields.text(event, "message") for event in events}

        pending = [pod for pod in objects.existing() if fields.text(pod, "status", "phase") == "Pending"]
        return {lasting_workload(pod): messages.get(fields.text(pod, "metadata", "uid"), "") for pod in pending}


def _with_needs(check: Check, needs: Iterable[str]) -> Check:
    return check.replace(needs=tuple(sorted(needs)))
