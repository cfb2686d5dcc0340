"""No pod runs while an undo replaces its data, whichever controller has created it. The API server is real."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import skip_reason
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.common.errors import KubeRefused, RestoreFailed
from drkit.common.findings import Severity
from drkit.common.progress import PlainReporter
from drkit.restore import run
from drkit.restore.undo import run as undo_run
from drkit.restore.undo.run import UndoResult
from drkit.restore.workloads import application_steps, gate_steps
from drkit.service.status.live_cluster import read_live_cluster
from drkit.steps.base import StepCall
from drkit.steps.executor import PlanExecutor
from drkit.steps.request import RestoreRequest
from drkit.steps.results import StepResult
from drkit.target.gate import admission_policy
from drkit.target.gate.admission_policy import read_gate
from drkit.target.gate.model import Gate, GateStage, Passes
from drkit.target.gate.old_api_servers import find_old_api_servers, remove_api_endpoints
from tests.support.applications.as_process import create_database
from tests.support.applications.miniflux import Miniflux
from tests.support.applications.prometheus import Prometheus
from tests.support.kube.api_server import GATE_KINDS
from tests.support.kube.gate_objects import arguments, mounts, workload
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.live_wiki import DEPLOYMENTS, NODE, WIKI, LiveWiki, live_wiki
from tests.support.lab.wiki_applications import PodApplication, reapplying, running_as_pods
from tests.support.waiting import until

pytestmark = [pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

ALL_KINDS = ("database", "globals", "manifests", "volumes", "command")
METRICS_CLAIM = "data-prometheus-0"


@pytest.fixture(scope="module")
def installations() -> dict[str, Path]:
    return {application.name: application.install() for application in (Miniflux(), Prometheus())}


@pytest.fixture(scope="module")
def wiki(
    tmp_path_factory: pytest.TempPathFactory, lab_directory: Path, installations: dict[str, Path]
) -> Iterator[LiveWiki]:
    """Follows ``installations``, because it moves the cache."""
    with live_wiki(tmp_path_factory.mktemp("wiki"), lab_directory) as running:
        running.back_up(*ALL_KINDS)
        yield running


def undo(wiki: LiveWiki, *names: str, **options: Any) -> UndoResult:
    request = RestoreRequest(target="here", only=names, **options)
    return undo_run.undo(wiki.site, request, lambda _: None, PlainReporter())


def revert(wiki: LiveWiki, command: str) -> UndoResult:
    _, _, *names, _, point = shlex.split(command)
    return undo(wiki, *names, point=point)


@contextmanager
def recording_starts(wiki: LiveWiki) -> Iterator[list[tuple[str, str]]]:
    """Yield the image of each pod that starts, and the page that it finds."""
    starts = []

    def record(pod: Object) -> None:
        starts.append((pod["spec"]["containers"][0]["image"], wiki.page.read_text()))

    with wiki.kubelet_hooks(record, lambda _: None):
        yield starts


def test_pods_that_bypass_the_scheduler_or_have_no_controller_wait_too(wiki: LiveWiki) -> None:
    pinned = workload("wiki/pinned", nodeName=NODE, **mounts("pages"))
    bare_spec = {"containers": [{"name": "bare", "image": "bare"}], **mounts("pages")}
    bare = {"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "wiki", "name": "bare"}, "spec": bare_spec}

    with recording_starts(wiki) as starts:
        wiki.plane.make([pinned, bare, workload("wiki/unrelated")])
        until(lambda: len(starts) == 3)
        wiki.page.write_text("oops")
        starts.clear()

        result = undo(wiki, "wiki/pages")
        until(lambda: len(starts) == 3)

    assert sorted(starts) == [("bare", "good"), ("pinned", "good"), ("web", "good")]
    assert result.report
    assert (result.report.partial, read_gate(wiki.api)) == ((), None)
    wiki.plane.kubectl("-n", "wiki", "delete", "pod/bare", "deployment/pinned", "deployment/unrelated")
    wiki.wait_for_pods()


def test_upgrade_is_taken_back_without_starting_the_new_version_again(wiki: LiveWiki) -> None:
    reader = {"name": "reader", "image": "reader", "envFrom": [{"configMapRef": {"name": "settings"}}]}
    with recording_starts(wiki) as starts:
        wiki.plane.make([workload("wiki/reader", containers=[reader])])
        until(lambda: starts)
        wiki.back_up(*ALL_KINDS)

        next_second = datetime.now(UTC) + timedelta(seconds=1)  # Kubernetes records whole seconds
        until(lambda: datetime.now(UTC) > next_second)
        wiki.plane.kubectl("-n", "wiki", "set", "image", "deployment/web", "web=web:2")
        wiki.plane.kubectl("-n", "wiki", "rollout", "status", "deployment/web")
        wiki.api.patch(f"{WIKI}/configmaps/settings", {"data": {"theme": "dark"}})
        wiki.page.write_text("migrated")
        starts.clear()

        request = RestoreRequest(target="here", only=("wiki/pages",))
        warnings = undo_run.preview_undo(wiki.site, request, PlainReporter()).warnings
        (offer,) = (warning for warning in warnings if "web:2" in warning)
        assert "drkit undo volumes/wiki/pages manifests/wiki/Deployment/web --at " in offer

        result = undo(wiki, "wiki/pages", "manifests/wiki/Deployment/web", "wiki/configmap/settings")

    assert sorted(starts) == [("reader", "good"), ("web", "good")]
    assert result.report
    assert result.report.partial == ()
    wiki.api.delete(f"{DEPLOYMENTS}/reader")
    wiki.wait_for_pods()
    wiki.back_up(*ALL_KINDS)


def test_application_that_does_not_start_is_no_success(wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch) -> None:
    def crash(_pod: Object) -> None:
        raise KubeRefused(500, "the container has crashed")

    monkeypatch.setattr(application_steps, "READY_SECONDS", 1.0)
    with wiki.kubelet_hooks(crash, lambda _: None):
        report = undo(wiki, "wiki/pages", no_save=True).report

    assert report
    assert ([item.what for item in report.partial], report.verified) == (["Deployment wiki/web"], False)
    wiki.wait_for_pods()


def test_workload_whose_node_is_gone_is_named_without_a_wait(wiki: LiveWiki) -> None:
    def select_node(selector: dict[str, str] | None) -> None:
        wiki.api.patch(f"{DEPLOYMENTS}/web", {"spec": {"template": {"spec": {"nodeSelector": selector}}}})

    select_node({HOSTNAME_LABEL: "gone"})
    try:
        report = undo(wiki, "wiki/pages", no_save=True).report
    finally:
        select_node(None)

    assert report
    (item,) = report.partial
    assert item.what == "Deployment wiki/web"
    assert item.reason == "it can only run on gone, which the cluster no longer has"
    wiki.wait_for_pods()


def test_nothing_is_touched_if_the_gate_has_no_effect(wiki: LiveWiki, monkeypatch: pytest.MonkeyPatch) -> None:
    """A policy that matches no request behaves like one on an API server that has the plugin disabled."""
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"], "resources": ["limitranges"]}
    monkeypatch.setattr(admission_policy, "_RULES", [rule])
    monkeypatch.setattr(admission_policy, "_EFFECT_SECONDS", 2.0)
    wiki.page.write_text("newer")

    with recording_starts(wiki) as starts, pytest.raises(RestoreFailed, match="to enforce the admission policy"):
        undo(wiki, "wiki/pages")

    assert (wiki.page.read_text(), starts, read_gate(wiki.api)) == ("newer", [], None)
    wiki.page.write_text("good")


class _Killed(BaseException):
    """Ends an undo as SIGKILL does, together with ``kill_after``. ``test_killed.py`` sends the real signal."""


def kill_after(wiki: LiveWiki, name: str, steps: int) -> None:
    """Start an undo, and end it without any cleanup after it has done the work of its ``steps``-th step."""
    run_once = PlanExecutor._run_once
    finished = []

    def run_and_die(executor: PlanExecutor, call: StepCall, label: str) -> StepResult:
        result = run_once(executor, call, label)
        finished.append(call.step.id)
        if len(finished) >= steps:
            raise _Killed
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PlanExecutor, "_run_once", run_and_die)
        patch.setattr(gate_steps, "_release_after_any_end", lambda *_: None)
        with pytest.raises(_Killed):
            undo(wiki, name)


def resume(wiki: LiveWiki) -> None:
    report = run.resume(wiki.site, RestoreRequest(target="here"), lambda _: None, PlainReporter())
    assert (report.partial, read_gate(wiki.api)) == ((), None)


def test_status_names_the_gate_of_a_killed_undo(wiki: LiveWiki) -> None:
    wiki.page.write_text("oops")

    with recording_starts(wiki) as starts:
        kill_after(wiki, "wiki/pages", steps=3)  # GitOps is paused, the gate is closed, and the pods are stopped
        (finding,) = read_live_cluster(wiki.site.config).findings
        assert finding.message == "pods in wiki are held back for volumes/wiki/pages"
        assert (finding.severity, finding.hint) == (Severity.ERROR, "drkit restore --to here --resume")
        gate_objects = [(kind, obj) for kind in GATE_KINDS for obj in wiki.plane.objects(kind.path)]
        assert [bool(skip_reason(obj, kind)) for kind, obj in gate_objects] == [True, True]  # no restore applies them

        resume(wiki)

    assert starts == [("web", "good")]
    assert read_live_cluster(wiki.site.config).findings == ()


def test_later_runs_of_a_cron_job_share_its_pass(wiki: LiveWiki) -> None:
    def is_held(prefix: str) -> bool:
        name = f"{prefix}bcdfg"
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": NODE}}
        with pytest.raises(KubeRefused) as refusal:  # the pod does not exist
            wiki.api.create(f"/api/v1/namespaces/default/pods/{name}/binding", binding)

        is_denied = "drkit-gate" in refusal.value.server_message
        assert gate.holds({"metadata": {"namespace": "default", "name": name, "generateName": prefix}}) is is_denied
        return is_denied

    gate = Gate(stage=GateStage.WAITING, namespaces=("default",), passes=Passes(cron_jobs=("default/report",)))
    admission_policy.store_gate(wiki.api, gate)
    try:
        admission_policy.wait_until_enforced(wiki.api, gate)

        assert not is_held("report-29982624-")
        assert is_held("report-mail-29982624-")
        assert is_held("report-20270103-")
        assert is_held("report-6ffcb8bd97-")
    finally:
        admission_policy.remove_gate(wiki.api)


def test_old_api_server_cannot_return_to_the_service(wiki: LiveWiki) -> None:
    """The test writes the endpoints as an API server does while its datastore still announces an old one."""
    path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes"
    old, new, joining = "192.0.2.1", "192.0.2.2", "192.0.2.3"

    def announce(*addresses: str) -> None:
        wiki.api.patch(path, {"endpoints": [{"addresses": [address]} for address in addresses]})

    header = {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "kubernetes"}}
    wiki.api.apply(path, {**header, "addressType": "IPv4"}, dry_run=False)
    announce(old, new)
    assert find_old_api_servers(wiki.api, [joining]) == (), "either address could be the user's choice"

    gate = Gate(stage=GateStage.REBUILDING, old_api_servers=find_old_api_servers(wiki.api, [new, joining]))
    admission_policy.store_gate(wiki.api, gate)
    try:
        admission_policy.wait_until_enforced(wiki.api, gate)
        remove_api_endpoints(wiki.api, gate.old_api_servers)

        with pytest.raises(KubeRefused, match="drkit-gate"):
            announce(old, new)
        assert [endpoint["addresses"] for endpoint in wiki.api.get(path)["endpoints"]] == [[new]]

        announce()  # the only API server restarts
        announce(new, joining)
    finally:
        admission_policy.remove_gate(wiki.api)
        wiki.api.delete(path)


def application_manifests() -> dict[str, Object]:
    """Return Miniflux with an autoscaler, and Prometheus as a StatefulSet whose claims go when it is scaled down."""
    miniflux = workload("wiki/miniflux", **arguments("postgres://miniflux@db-rw/miniflux"))
    miniflux["spec"]["replicas"] = 1

    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "miniflux"}
    autoscaler = {
        "apiVersion": "autoscaling/v2",
        "kind": "HorizontalPodAutoscaler",
        "metadata": miniflux["metadata"],
        "spec": {"scaleTargetRef": target, "minReplicas": 1, "maxReplicas": 1},
    }

    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    prometheus = workload("wiki/prometheus", "StatefulSet")
    prometheus["spec"] |= {
        "replicas": 1,
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": request}],
    }

    return {
        f"{DEPLOYMENTS}/miniflux": miniflux,
        "/apis/autoscaling/v2/namespaces/wiki/horizontalpodautoscalers/miniflux": autoscaler,
        "/apis/apps/v1/namespaces/wiki/statefulsets/prometheus": prometheus,
    }


def test_real_applications_under_load_beside_an_unknown_controller(
    wiki: LiveWiki, installations: dict[str, Path]
) -> None:
    create_database(Miniflux(), wiki.postgres)
    applications = (
        PodApplication(wiki, Miniflux(), installations["miniflux"]),
        PodApplication(wiki, Prometheus(), installations["prometheus"], METRICS_CLAIM),
    )
    claim = f"{WIKI}/persistentvolumeclaims/{METRICS_CLAIM}"

    with running_as_pods(wiki, *applications), reapplying(wiki, application_manifests()):
        for application in applications:
            application.judge.populate(application.endpoint())
        backed_up = [set(application.judge.acknowledged) for application in applications]
        wiki.back_up(*ALL_KINDS)
        claim_uid = fields.text(wiki.api.get(claim), "metadata", "uid")

        with ThreadPoolExecutor(len(applications)) as users:
            writers = [users.submit(application.write_until_stopped) for application in applications]
            try:
                result = undo(wiki, "database/wiki/db/miniflux", f"wiki/{METRICS_CLAIM}")
            except BaseException:
                for application in applications:
                    application.stop()
                raise
            for writer in writers:
                writer.result()

        assert result.report
        assert result.report.partial == ()
        assert fields.text(wiki.api.get(claim), "metadata", "uid") == claim_uid

        acknowledged = [set(application.judge.acknowledged) for application in applications]
        for application, texts in zip(applications, backed_up, strict=True):
            assert application.found_at_start == [texts]
            application.judge.acknowledged[:] = texts
            application.judge.assert_works(application.endpoint())

        revert(wiki, result.revert)
        for application, before, under_load in zip(applications, backed_up, acknowledged, strict=True):
            assert application.found_at_start[-1] >= under_load > before
