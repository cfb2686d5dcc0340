"""``drkit rehearse --k3s`` and ``--apply``: try an upgrade on a rehearsal cluster.

1. Restore a recovery point onto new machines.
2. Repeat production's manual edits there, and record the objects, the declared patches and the data.
3. Upgrade, while the probes of a drill measure the outage.
4. Compare with what was recorded, and remove the machines.

An *edit* is a change that the user made to an object that k3s deploys, such as the replicas of CoreDNS. A restore
leaves those out. A *declared patch* is a change that drkit.yaml lists. An upgrade may revert either.

Production's API and nodes are never contacted. If drkit is killed, the next rehearsal or job removes the machines.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pydantic import computed_field

from drkit.availability.drill.target_cluster import DrillCluster
from drkit.availability.drill.verdict import EXCEEDED, EXIT_CODES, LOST, Verdict
from drkit.cluster.declared_patches import check_patches
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import DrkitError, UsageError
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.restore.engine.prepare import prepare
from drkit.restore.engine.report import RestoreReport
from drkit.restore.engine.request_checks import get_target
from drkit.restore.engine.way import RESTORE
from drkit.restore.rehearsal.machines import open_rehearsal_cluster, rebuild, removing_machines
from drkit.restore.rehearsal.production import read_backed_up_objects, read_production
from drkit.restore.rehearsal.removal import rehearsing
from drkit.restore.rehearsal.sites import PublicSite, plan_sites
from drkit.restore.rehearsal.upgrade.data_changes import compare_data, read_data
from drkit.restore.rehearsal.upgrade.k3s_release import require_upgrade, stage_release, start_release
from drkit.restore.rehearsal.upgrade.manifest_file import apply_manifests
from drkit.restore.rehearsal.upgrade.under_probes import ProbedUpgrade
from drkit.sources.objects.upgrade_effects import LOST_PATCH, UpgradeEffects
from drkit.steps.request import RestoreRequest
from drkit.vault.site import Site

# The codes of findings.
FAILED = "failed"
LEFT_OUT = "left out"

_MAX_LISTED_FIELDS = 3


@dataclass(frozen=True, kw_only=True)
class UpgradeRequest:
    """A rehearsal's restore, and its upgrade: first k3s (a version or a binary), then the objects."""

    restore: RestoreRequest
    title: str
    k3s: str | Path | None
    """None if k3s stays as it is."""
    objects: Sequence[Object]
    seconds: float
    """How long each node, and then the whole cluster, may take to become healthy."""


class UpgradeReport(Value):
    """What the probes have measured, and what the upgrade did to the cluster restored from a recovery point."""

    title: str
    point: str
    verdict: Verdict
    findings: tuple[Finding, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        """The verdict's exit code. A failure among the findings counts as ``exceeded``, unless writes were lost."""
        has_failures = any(finding.is_failure for finding in self.findings)
        if has_failures and self.verdict.outcome != LOST:
            return EXIT_CODES[EXCEEDED]

        return self.verdict.exit_code


def rehearse_upgrade(site: Site, request: UpgradeRequest, reporter: Reporter) -> UpgradeReport:
    """Rehearse an upgrade on new machines, which are removed whatever happens unless the request keeps them.

    Raises:
        UsageError, PreflightFailed: the target or the upgrade is unsuitable.
        DrkitError: the restore has failed.
    """
    if not get_target(site.config, request.restore.target).creates_machines:
        raise UsageError(
            f"--to {request.restore.target}: expected a target whose machines drkit creates and removes",
            "HCLOUD_TOKEN=… drkit init adds one",
        )

    preparation = prepare(site, request.restore, RESTORE, reporter)
    effects = UpgradeEffects(read_backed_up_objects(preparation))
    sites = plan_sites(read_production(preparation), site.config).sites

    # A version can be checked before any machine costs money. A binary reports its version only on a node.
    if isinstance(request.k3s, str):
        require_upgrade(request.k3s, effects.k3s_versions)

    with rehearsing(site.config, reporter), removing_machines(site, request.restore, reporter) as removal:
        restored = rebuild(preparation)

        with open_rehearsal_cluster(site.config, restored, reporter) as cluster:
            verdict, findings = _Rehearsal(request, restored, cluster, sites, effects, reporter).run()

    if removal.leftover:
        findings.insert(0, removal.leftover)
    return UpgradeReport(title=request.title, point=restored.point, verdict=verdict, findings=tuple(findings))


@dataclass(frozen=True)
class _Rehearsal:
    """The steps between the restore and the removal of the rehearsal cluster."""

    request: UpgradeRequest
    restored: RestoreReport
    cluster: DrillCluster
    sites: Sequence[PublicSite]
    effects: UpgradeEffects
    reporter: Reporter

    def run(self) -> tuple[Verdict, list[Finding]]:
        api = self.cluster.kube
        config = self.cluster.config
        findings = [_left_out(f"not restored: {item.what}: {item.reason}") for item in self.restored.partial]

        with self.reporter.task("recording the state before the upgrade"):
            self._stage_k3s()
            manifests, left_out = self._isolate_manifests()
            findings += left_out
            findings += self.effects.repeat_edits(api)

            # This upgrades nothing yet. It waits for the cluster to settle after the edits, so it precedes the capture.
            upgrade = ProbedUpgrade(self.cluster, self.sites, partial(self._upgrade, manifests), self.request.seconds)

            self.effects.capture(api)
            patches_before = {patch.number for patch in check_patches(api, config.all_patches) if patch.in_effect}
            data_before = read_data(config)

        record = self.restored.report.with_name(f"{self.restored.restore}-upgrade.jsonl")
        verdict = upgrade.run(self.request.title, record, self.reporter)
        findings += upgrade.findings

        try:
            with self.reporter.task("comparing objects and data"):
                findings += self.effects.compare(api)
                findings += compare_data(data_before, read_data(config), config)
                findings += self._lost_patches(patches_before)
        except DrkitError as error:
            findings.append(Finding(code=FAILED, message=f"cannot compare the upgraded cluster: {error.message}"))

        return verdict, findings

    def _stage_k3s(self) -> None:
        """Put the new binary on every node, and check the version that it reports there."""
        release = self.request.k3s
        if not release:
            return

        mirror = get_target(self.cluster.config, self.restored.target).k3s.mirror
        for node in self.cluster.nodes.values():
            version = stage_release(node, release, mirror)
            require_upgrade(version, self.effects.k3s_versions)

    def _isolate_manifests(self) -> tuple[list[Object], list[Finding]]:
        """Return the objects in a form that cannot affect production, and a finding for each that has no such form."""
        isolated = []
        left_out = []
        for obj in self.request.objects:
            if admitted := self.effects.isolate(obj):
                isolated.append(admitted)
            else:
                left_out.append(_left_out(f"{obj['kind']} {fields.name(obj)} could affect production"))

        return isolated, left_out

    def _upgrade(self, manifests: Sequence[Object]) -> Iterator[Finding]:
        """Upgrade one node at a time, k3s servers first, then apply the objects. Yield the first failure and stop."""
        if self.request.k3s:
            for name in self.cluster.nodes:
                if failure := self._upgrade_node(name):
                    yield Finding(code=FAILED, subject=f"node {name}", message=failure)
                    return

        if manifests:
            k3s_server = self.cluster.nodes[self.cluster.k3s_servers[0]]
            if refusal := apply_manifests(k3s_server, manifests):
                yield Finding(code=FAILED, subject="kubectl apply", message=refusal)

    def _upgrade_node(self, name: str) -> str:
        """Start the staged k3s on a node. Return why that failed, or an empty string once the node is ready."""
        self.reporter.note(f"upgrading k3s on {name}")
        node = self.cluster.nodes[name]
        seconds = self.request.seconds

        if failure := start_release(node, seconds, is_server=name in self.cluster.k3s_servers):
            return failure
        if not poll(lambda: self._is_ready(name), seconds=seconds):
            return "did not become ready"
        return ""

    def _is_ready(self, name: str) -> bool:
        try:
            return any(node.name == name and node.ready for node in NodeView.read_all(self.cluster.fail_fast_api))
        except DrkitError:  # the API may be down while k3s restarts
            return False

    def _lost_patches(self, applied: set[int]) -> Iterator[Finding]:
        """Yield a finding for each patch that is no longer in effect, although its number is in ``applied``."""
        for patch in check_patches(self.cluster.kube, self.cluster.config.all_patches):
            if patch.in_effect or patch.number not in applied:
                continue

            lost_fields = join_truncated(patch.fields, _MAX_LISTED_FIELDS)
            yield Finding(
                code=LOST_PATCH,
                subject=patch.subject,
                message=f"the declared patch was reverted: {lost_fields or patch.reason}",
                hint="run drkit drill harden after the upgrade; for a manifest of k3s, own: true keeps the patch",
            )


def _left_out(message: str) -> Finding:
    return Finding(severity=Severity.WARNING, code=LEFT_OUT, message=message)
