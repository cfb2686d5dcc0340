"""An undo beside the released Helm controller of k3s, and the real Helm.

The chart has the claim ``media``, and a hook that mounts it. If Helm runs while that volume is loading, the hook waits
at the gate, the release fails, and the Job's next try uninstalls the chart with its claim.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.errors import KubeRefused
from drkit.common.progress import PlainReporter
from drkit.restore.undo import run as undo_run
from drkit.sources.volumes.steps import MergeFiles
from drkit.steps.request import RestoreRequest
from tests.support.kube.gate_objects import mounts, workload
from tests.support.lab.helm_controller import HelmController, install_programs, running_controller
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.live_wiki import DEPLOYMENTS, WIKI, LiveWiki, live_wiki
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.real, pytest.mark.timeout(COLD_START_SECONDS)]

CHART = "/apis/helm.cattle.io/v1/namespaces/kube-system/helmcharts/gallery"
JOB = "/apis/batch/v1/namespaces/kube-system/jobs/helm-install-gallery"
CLAIM = f"{WIKI}/persistentvolumeclaims/media"
CHART_LABEL = "helmcharts.helm.cattle.io/chart"
HELM_SECONDS = 6


@pytest.fixture(scope="module")
def programs() -> dict[str, Path]:
    return install_programs()


def templates(version: str) -> list[Object]:
    pod = {**mounts("media"), "containers": [{"name": "gallery", "image": f"gallery:{version}"}]}
    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    hook = {"name": "migrate", "annotations": {"helm.sh/hook": "pre-upgrade"}}
    hook_spec = {"template": {"spec": {**pod, "restartPolicy": "Never"}}}

    return [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "media"}, "spec": request},
        workload("wiki/gallery", **pod),
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": hook, "spec": hook_spec},
    ]


@contextmanager
def running_jobs(wiki: LiveWiki, helm: HelmController) -> Iterator[None]:
    """Run each pod of a Job once it has a node. Helm's container is restarted until it succeeds; a hook succeeds."""
    stop = threading.Event()

    def run(pod: Object) -> None:
        path = f"/api/v1/namespaces/{fields.namespace(pod)}/pods/{fields.name(pod)}"
        until(lambda: stop.is_set() or fields.text(get_if_exists(wiki.api, path), "status", "phase") != "Pending")

        while CHART_LABEL in fields.labels(pod) and not stop.is_set() and not helm.run_job(pod):
            pass
        with suppress(KubeRefused):
            wiki.api.patch(f"{path}/status", {"status": {"phase": "Succeeded"}})

    def start(pod: Object) -> None:
        if "job-name" in fields.labels(pod):
            pool.submit(run, pod)

    with ThreadPoolExecutor() as pool, wiki.kubelet_hooks(start, lambda _: None):
        try:
            yield
        finally:
            stop.set()


def has_succeeded(wiki: LiveWiki) -> bool:
    return fields.has_condition(get_if_exists(wiki.api, JOB) or {}, "Complete")


def test_helm_waits_for_the_data_and_installs_the_version_of_the_backup(
    programs: dict[str, Path], tmp_path: Path, lab_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    photo = tmp_path / "media/photo"
    merge = MergeFiles.run

    def merge_slowly(step: MergeFiles, call: Any) -> Any:
        until(lambda: get_if_exists(wiki.api, JOB))
        time.sleep(2 * HELM_SECONDS)  # a large volume takes longer than Helm waits for a hook
        return merge(step, call)

    with (
        live_wiki(tmp_path, lab_directory) as wiki,
        running_controller(programs, wiki.plane.running.kubeconfig, tmp_path / "helm") as helm,
        running_jobs(wiki, helm),
    ):
        helm.publish("gallery", "1.0.0", templates("1.0.0"))
        spec = {
            "repo": helm.repository_url,
            "chart": "gallery",
            "targetNamespace": "wiki",
            "timeout": f"{HELM_SECONDS}s",
        }
        metadata = {"namespace": "kube-system", "name": "gallery"}
        until(lambda: get_if_exists(wiki.api, CHART.removesuffix("/gallery")))
        wiki.plane.make([{"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": metadata, "spec": spec}])
        until(lambda: has_succeeded(wiki) and fields.text(wiki.api.get(CLAIM), "status", "phase") == "Bound")

        photo.write_text("holiday")
        wiki.back_up("manifests", "volumes")
        helm.publish("gallery", "2.0.0", templates("2.0.0"))

        wiki.api.delete(CHART)
        until(lambda: not (get_if_exists(wiki.api, CHART) or get_if_exists(wiki.api, JOB) or photo.exists()))

        monkeypatch.setattr(MergeFiles, "run", merge_slowly)
        request = RestoreRequest(only=("manifests/wiki", "wiki/media", "kube-system/helmchart/gallery"))
        report = undo_run.undo(wiki.site, request, lambda _: None, PlainReporter()).report
        until(lambda: has_succeeded(wiki))

        (container,) = wiki.api.get(f"{DEPLOYMENTS}/gallery")["spec"]["template"]["spec"]["containers"]
        assert helm.commands == ["install", "uninstall", "upgrade"]
        assert (photo.read_text(), container["image"]) == ("holiday", "gallery:1.0.0")
        assert report
        assert (report.partial, report.differing_objects) == ((), 0)
        assert any("spec.version 1.0.0" in warning for warning in report.warnings)
