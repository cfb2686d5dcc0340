"""The released controller and repository server of Argo CD beside a real API server.

The CRDs are stand-ins without a schema. The controller for ApplicationSets does not run.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.progress import PlainReporter
from drkit_lab.docker_engine import connect
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s.standin_build import GoModule, compile_module
from drkit_lab.ports import free_port
from tests.support.kube.gitops_objects import definition
from tests.support.lab.git_repository import GIT_ENVIRONMENT, GitRepository
from tests.support.lab.planes import Plane
from tests.support.waiting import until

_MODULE = GoModule(
    "argocd",
    requires=(("github.com/argoproj/argo-cd/v3", "3.2.11"),),  # the module 3.2.12 does not compile
    go="1.26.0",
    parent_directory=Path(__file__).with_name("modules"),
)

_VERSION = "argoproj.io/v1alpha1"
APPLICATIONS = f"/apis/{_VERSION}/namespaces/argocd/applications"
_REFRESH = "argocd.argoproj.io/refresh"
_SYNC_SECONDS = 180.0


def install_argocd() -> Path:
    """Return the program with both parts."""
    reporter = PlainReporter()
    return compile_module(_MODULE, reporter.note, lambda: ensure_base(connect(), reporter))["argocd"]


def application(name: str, repository: GitRepository, path: str) -> Object:
    """Return the manifest of an Application that prunes, heals itself, and takes its objects with it."""
    return {
        "apiVersion": _VERSION,
        "kind": "Application",
        "metadata": {"namespace": "argocd", "name": name, "finalizers": ["resources-finalizer.argocd.argoproj.io"]},
        "spec": {
            "project": "default",
            "source": {"repoURL": repository.directory.as_uri(), "targetRevision": "main", "path": path},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
            "syncPolicy": {"automated": {"prune": True, "selfHeal": True}},
        },
    }


class ArgoCD:
    """Each part runs as a process with a log of its own. As by default, it asks Git only every few minutes."""

    def __init__(self, program: Path, cluster: Plane, directory: Path) -> None:
        self._program = program
        self._cluster = cluster
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        port = free_port()
        self._spawn(
            "repo-server", "--address=127.0.0.1", f"--port={port}", "--metrics-address=127.0.0.1", "--disable-tls"
        )
        self._spawn(
            "application-controller", "--namespace=argocd", f"--repo-server=127.0.0.1:{port}", "--repo-server-plaintext"
        )

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()

    def get(self, name: str) -> Object:
        """Return an Application, or an empty object if it does not exist."""
        return get_if_exists(self._cluster.api, f"{APPLICATIONS}/{name}") or {}

    def names(self) -> set[str]:
        return {fields.name(obj) for obj in self._cluster.objects(APPLICATIONS)}

    def skipped(self) -> set[str]:
        return {name for name in self.names() if self._annotation(name, "argocd.argoproj.io/skip-reconcile") == "true"}

    def deploy(self, commit: str, *names: str) -> None:
        """Do what a webhook of the repository does for each Application in turn, and wait for its sync."""
        for name in names:
            self.request_refresh(name)
            self.wait_for_commit(commit, name)

    def request_refresh(self, name: str) -> None:
        self._cluster.api.patch(f"{APPLICATIONS}/{name}", {"metadata": {"annotations": {_REFRESH: "normal"}}})

    def wait_for_commit(self, commit: str, *names: str) -> None:
        until(lambda: all(self._has_synced(name, commit) for name in names), _SYNC_SECONDS, every=0.3)

    def _has_synced(self, name: str, commit: str) -> bool:
        if self._annotation(name, _REFRESH):
            return False

        obj = self.get(name)
        sync = fields.mapping(obj, "status", "sync")
        return sync.get("status") == "Synced" and sync.get("revision") == commit and "operation" not in obj

    def _annotation(self, name: str, key: str) -> str:
        return fields.text(self.get(name), "metadata", "annotations", key)

    def _spawn(self, part: str, *options: str) -> None:
        environment = {
            **GIT_ENVIRONMENT,
            "KUBECONFIG": str(self._cluster.running.kubeconfig),
            "HOME": str(self._directory),
            "TMPDIR": str(self._directory),
            "ARGOCD_ASK_PASS_SOCK": "askpass.sock",
            "ARGOCD_FAKE_IN_CLUSTER": "true",  # reach the own cluster through KUBECONFIG
            "ARGOCD_GPG_ENABLED": "false",
            "GOGC": "400",  # trades memory for processor time
        }

        # The API server derives a field manager from the name of the program.
        argv = [f"argocd-{part}", part, "--metrics-port=0", *options]
        with (self._directory / f"{part}.log").open("ab") as log:
            process = subprocess.Popen(
                argv, executable=self._program, cwd=self._directory, env=environment, stdout=log, stderr=log
            )
        self._processes.append(process)


def _settings() -> list[Object]:
    def metadata(name: str) -> Object:
        return {"namespace": "argocd", "name": name, "labels": {"app.kubernetes.io/part-of": "argocd"}}

    allow_all = {
        "sourceRepos": ["*"],
        "destinations": [{"server": "*", "namespace": "*"}],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    }
    key = {"server.secretkey": "unused"}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "argocd"}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata("argocd-cm")},
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata("argocd-secret"), "stringData": key},
        {"apiVersion": _VERSION, "kind": "AppProject", "metadata": metadata("default"), "spec": allow_all},
    ]


@contextmanager
def running_argocd(program: Path, cluster: Plane, directory: Path) -> Iterator[ArgoCD]:
    """Install Argo CD in a cluster, and run it."""
    cluster.make(
        [definition(_VERSION, "Application", "applications"), definition(_VERSION, "AppProject", "appprojects")]
    )
    cluster.kubectl("wait", "--for=condition=established", "crd", "--all")
    cluster.make(_settings())

    directory.mkdir()
    argocd = ArgoCD(program, cluster, directory)
    try:
        argocd.start()
        yield argocd
    finally:
        argocd.stop()
