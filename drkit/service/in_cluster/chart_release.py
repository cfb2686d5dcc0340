"""The installed chart as the API shows it: run a command in its Deployment, or start one of its CronJobs."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import DRKIT_LABELS, KubeClient, Object, get_if_exists, list_items
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import RequestLimits
from drkit.cluster.views.pods import PodView
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.common.process import Completed
from drkit.common.waiting import NotReady, wait_for
from drkit.config.in_pod import UPDATE_HINT
from drkit.config.kubernetes_section import KubernetesConfig
from drkit.config.model import Config

SERVICE = "service"
AWAY_DRILLS = "drills-away"
"""Components of the chart: the pod of the Deployment, and the one for drills that affect the Deployment's node."""
COMPONENT_LABEL = "app.kubernetes.io/component"
LIMITS = RequestLimits(connections=4, rate=50.0, connect_seconds=5.0, read_seconds=20.0, attempts=2)
"""Short, because the cluster may be lost."""

_NAME = "drkit"
"""The name of the Deployment and of every container, and the start of the names of the CronJobs."""
_START_SECONDS = 120.0
_CANNOT_START = ("ErrImageNeverPull", "ImagePullBackOff", "CrashLoopBackOff", "CreateContainerConfigError")
_RUN_SCRIPT = """exec 3>&1; errors=$("$@" 2>&1 >&3); printf '\\0%s\\0%s' "$?" "$errors" """


def job_component(job: str) -> str:
    """Return the component whose CronJob runs a job, as ``cronjobs/templates/_jobs.tpl`` names it."""
    return job.replace("/", "-")


def chart_settings(config: Config) -> KubernetesConfig:
    """Return the section ``kubernetes``; raise ``ConfigurationError`` if there is none."""
    if config.kubernetes is None:
        raise ConfigurationError("drkit is not set up to run inside the cluster", "drkit init --kubernetes")
    return config.kubernetes


@dataclass(frozen=True)
class ChartRelease:
    """The objects of the chart in one namespace. They need not exist."""

    api: KubeClient
    namespace: str

    @classmethod
    def of(cls, config: Config) -> Self:
        """Return the release that a configuration names, without sending a request."""
        namespace = chart_settings(config).namespace
        api = connect_cluster(config.cluster, LIMITS)
        if api is None:
            raise ConfigurationError("cluster.kubeconfig is not set", "add cluster: {kubeconfig: …}")
        return cls(api, namespace)

    @classmethod
    def find(cls, api: KubeClient) -> Self | None:
        """Return the release in whichever namespace it is.

        Raises:
            PreflightFailed: several namespaces have one. The administrator of any of them could imitate drkit.
        """
        namespaces = sorted(set(map(fields.namespace, _list(api, "/apis/apps/v1/deployments", SERVICE))))
        if len(namespaces) > 1:
            message = f"several namespaces have a Deployment with drkit's labels: {', '.join(namespaces)}"
            raise PreflightFailed(message, "remove the one that is not drkit's, or use your drkit.yaml: --config FILE")
        return cls(api, namespaces[0]) if namespaces else None

    def path(self, plural: str, name: str = "") -> str:
        """Return the API path of a collection in the namespace, or of one object."""
        root = {"deployments": "apis/apps", "cronjobs": "apis/batch", "jobs": "apis/batch"}.get(plural, "api")
        return f"/{root}/v1/namespaces/{self.namespace}/{plural}/{name}".removesuffix("/")

    def objects(self, plural: str, component: str = "") -> list[Object]:
        """Return the chart's objects of one resource."""
        return _list(self.api, self.path(plural), component)

    def pods(self, component: str = "") -> list[PodView]:
        """Return the pods that have not ended."""
        return [pod for pod in map(PodView.of, self.objects("pods", component)) if not pod.has_ended]

    def installed_image(self) -> str:
        """Return the Deployment's image, or an empty string if the chart is not installed."""
        deployment = get_if_exists(self.api, self.path("deployments", _NAME))
        containers = fields.items(deployment, "spec", "template", "spec", "containers")
        return fields.text(containers[0], "image") if containers else ""

    def install_hint(self) -> str:
        return f"helm install drkit ./cronjobs -n {self.namespace} -f values.yaml"

    def require_startable(self, pod: PodView) -> None:
        """Raise ``PreflightFailed`` if a pod waits for something that only the user can provide."""
        for reason in (container.waiting_for for container in pod.containers):
            if reason in _CANNOT_START:
                hint = "make push-image" if reason == _CANNOT_START[0] else self._describe_hint(pod.name)
                raise PreflightFailed(f"the pod {pod.ref} cannot start: {reason}", hint)

    def restart_waiting_pods(self) -> None:
        """Replace the pods that are waiting for their image. A kubelet would try again only after minutes."""
        for pod in self.pods():
            if any(container.waiting_for == _CANNOT_START[0] for container in pod.containers):
                self.api.delete(self.path("pods", pod.name), grace=0)

    def _describe_hint(self, pod: str = "") -> str:
        return f"kubectl -n {self.namespace} describe pod {pod}".rstrip()

    def wait_for_service(self) -> PodView:
        """Return the Deployment's pod once it is ready.

        Raises:
            PreflightFailed: the chart is not installed, or its pod does not start.
        """

        def find_ready() -> PodView:
            pods = [pod for pod in self.pods(SERVICE) if not pod.terminating]
            if not (pods or self.installed_image()):
                raise PreflightFailed("the Helm chart is not installed, so no job runs", self.install_hint())
            for pod in pods:
                if pod.ready:
                    return pod
                self.require_startable(pod)
            raise NotReady(pods[0].condition("PodScheduled").message if pods else "it does not exist")

        subject = f"the pod of Deployment {self.namespace}/{_NAME}"
        return wait_for(subject, find_ready, seconds=_START_SECONDS, error=PreflightFailed, hint=self._describe_hint())

    def run(self, arguments: Sequence[str], *, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> Completed:
        """Run a drkit command in the Deployment's pod, and return its result, whatever the exit code.

        Raises:
            PreflightFailed: see ``wait_for_service``.
            SourceFailed: the API does not respond, or denies the access.
        """
        variables = (f"{name}={value}" for name, value in (env or {}).items())
        argv = ["sh", "-c", _RUN_SCRIPT, "sh", "env", *variables, "drkit", *arguments]
        with self.api.execute(self.namespace, self.wait_for_service().name, _NAME, argv, stdin=bool(stdin)) as running:
            if stdin:
                running.write(stdin)
                running.close_stdin()
            with os.fdopen(running.fileno(), "rb", closefd=False) as pipe:
                output = pipe.read()
            running.finish()
        stdout, status, stderr = output.rsplit(b"\0", 2)
        return Completed(int(status), stdout, stderr.decode(errors="replace"))

    def start_job(self, component: str, arguments: Sequence[str] = ()) -> str:
        """Create a Job from a CronJob, as ``kubectl create job --from`` does, and return its name.

        Args:
            arguments: are appended to those of the container.
        """
        cronjob = get_if_exists(self.api, self.path("cronjobs", f"{_NAME}-{component}"))
        if cronjob is None:
            raise PreflightFailed(f"CronJob {self.namespace}/{_NAME}-{component} not found", UPDATE_HINT)
        template = cronjob["spec"]["jobTemplate"]
        name = f"{_NAME}-{component}-{secrets.token_hex(3)}"
        template["spec"]["template"]["spec"]["containers"][0]["args"] += arguments
        owner = {"apiVersion": "batch/v1", "kind": "CronJob", "controller": True}
        metadata = {
            "name": name,
            "labels": fields.labels(template),
            "annotations": {"cronjob.kubernetes.io/instantiate": "manual"},
            "ownerReferences": [owner | {key: cronjob["metadata"][key] for key in ("name", "uid")}],
        }
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": template["spec"]}
        self.api.create(self.path("jobs"), job)
        return name


def _list(api: KubeClient, path: str, component: str) -> list[Object]:
    labels = DRKIT_LABELS | ({COMPONENT_LABEL: component} if component else {})
    selector = ",".join(f"{key}={value}" for key, value in labels.items())
    return list_items(api, path, selector=selector)
