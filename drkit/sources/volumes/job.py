"""The Job in which the agent reads or fills one volume, on the node that has it.

The *agent* is drkit's Python program around Borg (``agent/``). A backup or a restore starts a Job for each volume.

The container only waits, and drkit starts the agent in it. So the passphrase is in no object and no log, and the Job
ends soon after drkit disconnects.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from http import HTTPStatus

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, PodProcess, get_if_exists, list_items
from drkit.cluster.kube.restorable import VOLUME_JOB_LABELS
from drkit.common import process, watchdog
from drkit.common.errors import KubeRefused, SourceFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.config.model import Config

VOLUME_PATH = "/volume"
CACHE_PATH = "/cache"
_CONTAINER = "agent"
_START_SECONDS = 300.0

_AGENTS = "/tmp/agents"  # noqa: S108 - in the container
"""Each agent locks this file while it runs, and adds its pid."""
_START_SCRIPT = f"""
exec 9>>{_AGENTS}; flock --shared 9; echo $$ >&9
exec nice -n 10 ionice -t -c 2 -n 7 python3 "$@"
"""

# The main program of the container. It gives the first agent two minutes to start, and each further one a minute.
# On an eviction, the kubelet signals only this script. It passes that on, and waits for the agent to write a
# checkpoint, from which the next backup continues.
_WAIT_SCRIPT = f"""
trap 'kill $(tail -n 1 {_AGENTS}); flock {_AGENTS} true; exit' TERM
sleep 120; until flock --nonblock {_AGENTS} true; do flock {_AGENTS} true; sleep 60; done
"""

_IMAGE_FAILURES = frozenset({"ErrImageNeverPull", "ErrImagePull", "ImagePullBackOff", "InvalidImageName"})
_FILE_CAPABILITIES = ("DAC_OVERRIDE", "FOWNER")
"""With FOWNER, reading keeps access times as they are."""
_READ_CAPABILITIES = (*_FILE_CAPABILITIES, "SETGID", "SETUID")
"""The process that reads the log of an SQLite database needs these two to give up root's rights."""
_WRITE_CAPABILITIES = (*_FILE_CAPABILITIES, "CHOWN", "FSETID", "MKNOD", "SETFCAP")

_log = logging.getLogger(__name__)


class JobNotStarted(SourceFailed):
    """A volume's Job was refused, or its pod does not start."""


@dataclass(frozen=True, kw_only=True)
class VolumeMounts:
    """What a Job gets of its node: the directories of the volume, and of the cache of its repository."""

    node: str
    volume: str
    cache: str
    writable: bool


@dataclass(frozen=True)
class RunningJob:
    """The pod of a Job."""

    api: KubeClient
    namespace: str
    pod: str

    def start_python(self, arguments: Sequence[str]) -> AbstractContextManager[PodProcess]:
        """Start Python in the pod, with a low priority. The pod stays as long as it runs."""
        argv = ["sh", "-c", _START_SCRIPT, "sh", *arguments]
        return self.api.execute(self.namespace, self.pod, _CONTAINER, argv, stdin=True)


def uses_jobs(api: KubeClient, config: Config) -> bool:
    """Return whether volumes are read in Jobs. With the chart, that begins when Helm has created their namespace."""
    if config.kubernetes:  # this section configures drkit's Helm chart
        return get_if_exists(api, f"/api/v1/namespaces/{config.volume_job_namespace}") is not None
    return config.volume_image is not None


@contextmanager
def start_job(api: KubeClient, config: Config, mounts: VolumeMounts) -> Iterator[RunningJob]:
    """Yield a Job whose pod runs, and delete it afterwards. After an error, it stays until its agent has cleaned up.

    Raises:
        JobNotStarted: with the reason that Kubernetes gives.
    """
    job = build_job(config, mounts)
    name = fields.name(job)
    namespace = config.volume_job_namespace
    job_path = f"{_jobs_path(namespace)}/{name}"

    try:
        _create_job(api, namespace, job)
        with watchdog.own_deadline():  # this wait does not count as a stalled transfer
            pod = wait_for(
                f"the pod of Job {namespace}/{name}",
                lambda: _running_pod(api, namespace, name),
                seconds=_START_SECONDS,
                interval=0.5,
                error=JobNotStarted,
            )
    except KubeRefused as error:
        _delete_job(api, job_path)
        raise JobNotStarted(f"cannot start a Job in namespace {namespace}: {error.reason}") from error
    except BaseException:
        _delete_job(api, job_path)
        raise

    yield RunningJob(api, namespace, pod)
    _delete_job(api, job_path)  # on purpose only after a success


def _jobs_path(namespace: str) -> str:
    return f"/apis/batch/v1/namespaces/{namespace}/jobs"


def _create_job(api: KubeClient, namespace: str, job: Object) -> None:
    try:
        api.create(_jobs_path(namespace), job)
    except KubeRefused as error:
        if error.status == HTTPStatus.CONFLICT:  # from a retry of this request
            return
        if error.status != HTTPStatus.NOT_FOUND:
            raise

        _log.info("creating the namespace %s: the Jobs for volumes need it", namespace)
        _create_namespace(api, namespace)
        api.create(_jobs_path(namespace), job)


def _create_namespace(api: KubeClient, name: str) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}  # the stricter levels forbid hostPath volumes
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
    api.apply(f"/api/v1/namespaces/{name}", namespace, dry_run=False)


def _running_pod(api: KubeClient, namespace: str, job: str) -> str:
    """Return the name of the Job's pod. Raise ``NotReady`` while it starts, and ``JobNotStarted`` if it cannot."""
    pods = list_items(api, f"/api/v1/namespaces/{namespace}/pods", selector=f"job-name={job}")
    if not pods:
        raise NotReady("it has no pod")

    pod = pods[0]
    phase = fields.text(pod, "status", "phase")
    if phase == "Running":
        return fields.name(pod)

    containers = fields.items(pod, "status", "containerStatuses")
    container: Object = containers[0] if containers else {}
    reason = fields.text(container, "state", "waiting", "reason") or fields.text(pod, "status", "reason")

    if phase in {"Failed", "Succeeded"} or reason in _IMAGE_FAILURES:
        raise JobNotStarted(f"the pod {namespace}/{fields.name(pod)} does not start: {reason or phase}")
    raise NotReady(reason)


def _delete_job(api: KubeClient, path: str) -> None:
    try:
        with process.cleaning_up():
            api.delete(path)
    except SourceFailed as error:
        _log.info("cannot delete %s, which ends by itself: %s", path, error.message)


def build_job(config: Config, mounts: VolumeMounts) -> Object:
    """Return a Job that has root's access to one volume, and neither a token nor any other path of its node."""
    pull_secrets = config.kubernetes.image_pull_secrets if config.kubernetes else []
    pod = {
        "nodeName": mounts.node,
        "tolerations": [{"operator": "Exists"}],
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "dnsPolicy": "Default",  # a restore must not need the cluster's DNS
        "imagePullSecrets": [{"name": name} for name in pull_secrets],
        "containers": [_build_container(config, mounts)],
        "volumes": [
            {"name": "volume", "hostPath": {"path": mounts.volume, "type": "Directory"}},
            {"name": "cache", "hostPath": {"path": mounts.cache, "type": "DirectoryOrCreate"}},
            {"name": "tmp", "emptyDir": {"medium": "Memory", "sizeLimit": "16Mi"}},
        ],
    }

    template = {"metadata": {"labels": VOLUME_JOB_LABELS}, "spec": pod}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": f"volume-{secrets.token_hex(5)}", "labels": VOLUME_JOB_LABELS},
        "spec": {"backoffLimit": 0, "ttlSecondsAfterFinished": 0, "template": template},
    }


def _build_container(config: Config, mounts: VolumeMounts) -> Object:
    image = str(config.volume_job_image)
    is_in_registry = "/" in image
    capabilities = _WRITE_CAPABILITIES if mounts.writable else _READ_CAPABILITIES

    return {
        "name": _CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent" if is_in_registry else "Never",
        "command": ["tini", "-g", "--", "sh", "-c", _WAIT_SCRIPT],
        "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}},
        "volumeMounts": [
            {"name": "volume", "mountPath": VOLUME_PATH, "readOnly": not mounts.writable},
            {"name": "cache", "mountPath": CACHE_PATH},
            {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108 - in the container
        ],
        "securityContext": {
            "runAsUser": 0,
            "runAsGroup": 0,
            # With SELinux, an ordinary container may use neither a hostPath nor the files of another pod. This type
            # may, and it needs no relabeling, which would lock the volume's own pod out (container_selinux(8)).
            "seLinuxOptions": {"type": "spc_t"},
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "seccompProfile": {"type": "RuntimeDefault"},
            "capabilities": {"drop": ["ALL"], "add": list(capabilities)},
        },
    }
