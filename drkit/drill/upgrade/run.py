"""``drkit rehearse --k3s`` and ``--apply``: restore a copy, upgrade it under probes, compare, and remove it.

Production's API and nodes are never contacted. If drkit is killed, the copy expires like any other rehearsal.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import gettempdir

from pydantic import computed_field

from drkit.cluster.declared_patches import check_patches
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import NodeView
from drkit.common import process, shutdown, state
from drkit.common.clock import format_timestamp
from drkit.common.errors import DrkitError, NoSuchPoint, PreflightFailed, UsageError
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.common.values import Value
from drkit.common.waiting import poll
from drkit.drill.target_cluster import DrillCluster
from drkit.drill.upgrade.k3s_release import require_upgrade, stage_release, start_release
from drkit.drill.upgrade.manifest_file import apply_manifests
from drkit.drill.upgrade.rehearsal_cluster import compare_data, open_copy, read_data
from drkit.drill.upgrade.under_probes import ProbedUpgrade
from drkit.drill.verdict import EXCEEDED, EXIT_CODES, LOST, Verdict
from drkit.providers import naming
from drkit.restore.rehearsals import stop_rehearsals
from drkit.restore.report import RestoreReport
from drkit.restore.request_checks import get_target
from drkit.restore.run import preview_restore, restore
from drkit.sources.objects.kind import Manifests
from drkit.sources.objects.stored_export import read_stored_objects
from drkit.sources.objects.upgrade_effects import LOST_PATCH, UpgradeEffects
from drkit.steps.request import RestoreRequest
from drkit.vault.points.catalog import open_descriptor
from drkit.vault.site import Site

FAILED = "failed"
LEFT_OUT = "left out"
NOT_REMOVED = "not removed"


@dataclass(frozen=True, kw_only=True)
class UpgradeRequest:
    """A rehearsal's restore, and its upgrade: first k3s (a version or a binary), then the objects."""

    restore: RestoreRequest
    title: str
    k3s: str | Path | None
    objects: Sequence[Object]
    seconds: float
    """How long each node, and then the whole copy, may take to become healthy."""
    keep: bool


class UpgradeReport(Value):
    """What the probes have measured, and what the upgrade did to the copy of a recovery point."""

    title: str
    point: str
    verdict: Verdict
    findings: tuple[Finding, ...]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        has_failures = any(finding.is_failure for finding in self.findings)
        return EXIT_CODES[EXCEEDED] if has_failures and self.verdict.outcome != LOST else self.verdict.exit_code


def rehearse_upgrade(site: Site, request: UpgradeRequest, reporter: Reporter) -> UpgradeReport:
    """Rehearse an upgrade on new servers, which are removed whatever happens unless the request keeps them.

    Raises:
        UsageError, PreflightFailed: the target or the upgrade is unsuitable.
        DrkitError: the restore has failed.
    """
    if not get_target(site.config, request.restore.target).creates_servers:
        raise UsageError(
            f"--to {request.restore.target}: expected a target whose servers drkit creates and removes",
            "HCLOUD_TOKEN=… drkit init adds one",
        )
    objects = _read_objects(site, request.restore, reporter)
    if isinstance(request.k3s, str):
        require_upgrade(request.k3s, objects.k3s_versions)
    with _removing_servers(site, request, reporter) as leftovers, state.workspace(Path(gettempdir())) as directory:
        restored = restore(site, request.restore, _refuse, reporter)
        copy = open_copy(site, restored, directory, reporter)
        verdict, findings = _Rehearsal(request, restored, copy, objects, reporter).run()
    return UpgradeReport(title=request.title, point=restored.point, verdict=verdict, findings=(*leftovers, *findings))


def _refuse(consequence: str) -> None:
    raise PreflightFailed(f"a rehearsal must change nothing that exists, but {consequence}")


def _read_objects(site: Site, request: RestoreRequest, reporter: Reporter) -> UpgradeEffects:
    for planned in preview_restore(site, request, reporter).sources:
        if planned.source == Manifests.name:
            point = site.read_catalog().find(planned.point)
            entries = point.usable(open_descriptor(point, site.vaults, site.verifier).sources)
            entry = next(entry for entry in entries if entry.name == planned.source)
            return UpgradeEffects(read_stored_objects(site.vaults[entry.vault], entry))
    raise NoSuchPoint("there is no backup of the cluster's objects", "create one: drkit backup")


@contextmanager
def _removing_servers(site: Site, request: UpgradeRequest, reporter: Reporter) -> Iterator[list[Finding]]:
    """Yield a list that has a finding after the block if the servers still exist."""
    target = request.restore.target
    leftovers = list[Finding]()
    left = partial(Finding, code=NOT_REMOVED, hint=f"drkit rehearsals stop --to {target}")
    with shutdown.reverting():
        try:
            yield leftovers
        except DrkitError as error:
            if error.explains_resume and not request.keep:
                error.hint = "run the command again; --keep leaves the servers for a closer look"
            raise
        finally:
            try:
                if request.keep:
                    leftovers.append(left(severity=Severity.WARNING, message="the servers stay until they expire"))
                else:
                    process.allow_spawning()
                    with reporter.task("removing the servers"):
                        stop_rehearsals(site, target, reporter, expiring=request.restore.expires)
            except DrkitError as error:
                leftovers.append(left(message=f"the servers still cost money: {error.message}"))
                reporter.warn(f"{leftovers[0].message}; run: {leftovers[0].hint}")


@dataclass(frozen=True)
class _Rehearsal:
    request: UpgradeRequest
    restored: RestoreReport
    copy: DrillCluster
    objects: UpgradeEffects
    reporter: Reporter

    def run(self) -> tuple[Verdict, list[Finding]]:
        api = self.copy.kube
        config = self.copy.config
        findings = [_left_out(f"not restored: {item.what}: {item.reason}") for item in self.restored.partial]
        with self.reporter.task("recording the state before the upgrade"):
            self._stage_k3s()
            manifests = self._isolate_manifests(findings)
            findings += self.objects.repeat_edits(api)
            upgrade = ProbedUpgrade(self.copy, partial(self._upgrade, manifests), self.request.seconds)
            self.objects.capture(api)
            patches = {result.number for result in check_patches(api, config.all_patches) if result.in_effect}
            data = read_data(config)
        record = self.restored.report.with_name(f"{self.restored.restore}-upgrade.jsonl")
        verdict = upgrade.run(self.request.title, record, self.reporter)
        findings += upgrade.findings
        try:
            with self.reporter.task("comparing objects and data"):
                findings += self.objects.compare(api)
                findings += compare_data(data, read_data(config), config)
                findings += self._lost_patches(patches)
        except DrkitError as error:
            findings.append(Finding(code=FAILED, message=f"cannot compare the upgraded copy: {error.message}"))
        return verdict, findings

    def _stage_k3s(self) -> None:
        if release := self.request.k3s:
            mirror = get_target(self.copy.config, self.restored.target).k3s.mirror
            for node in self.copy.nodes.values():
                require_upgrade(stage_release(node, release, mirror), self.objects.k3s_versions)

    def _isolate_manifests(self, findings: list[Finding]) -> list[Object]:
        expires = self.restored.request.expires
        labels = naming.mark_created(self.restored.restore, expires=format_timestamp(expires) if expires else "")
        isolated = []
        for obj in self.request.objects:
            if admitted := self.objects.isolate(obj, labels):
                isolated.append(admitted)
            else:
                findings.append(_left_out(f"{obj['kind']} {fields.name(obj)} could affect production"))
        return isolated

    def _upgrade(self, manifests: Sequence[Object]) -> Iterator[Finding]:
        """Upgrade one node at a time, servers first, and stop at the first failure."""
        copy = self.copy
        seconds = self.request.seconds
        for name, node in copy.nodes.items() if self.request.k3s else ():
            self.reporter.note(f"upgrading k3s on {name}")
            failure = start_release(node, seconds, is_server=name in copy.servers)
            if failure or not poll(partial(self._is_ready, name), seconds=seconds):
                yield Finding(code=FAILED, subject=f"node {name}", message=failure or "did not become ready")
                return
        if manifests and (refusal := apply_manifests(copy.nodes[copy.servers[0]], manifests)):
            yield Finding(code=FAILED, subject="kubectl apply", message=refusal)

    def _is_ready(self, name: str) -> bool:
        with suppress(DrkitError):
            return any(node.name == name and node.ready for node in NodeView.read_all(self.copy.fail_fast_api))
        return False

    def _lost_patches(self, applied: set[int]) -> Iterator[Finding]:
        for result in check_patches(self.copy.kube, self.copy.config.all_patches):
            if result.number in applied and not result.in_effect:
                message = f"the declared patch was reverted: {join_truncated(result.fields, 3) or result.reason}"
                hint = "run drkit harden after the upgrade; for a manifest of k3s, own: true keeps the patch"
                yield Finding(code=LOST_PATCH, subject=result.subject, message=message, hint=hint)


def _left_out(message: str) -> Finding:
    return Finding(severity=Severity.WARNING, code=LEFT_OUT, message=message)
