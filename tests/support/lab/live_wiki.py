"""The namespace ``wiki`` on a real control plane, with a volume, a command source and a CloudNativePG Cluster.

A thread imitates the scheduler, the kubelet, the provisioner and the operator. It binds pods through the API, so
admission policies apply. Commands in pods run on this machine.
"""

from __future__ import annotations

import json
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.views.pods import PodView
from drkit.common import process
from drkit.common.errors import KubeRefused
from drkit.config.loader import load_config
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.sources.kinds import discover_sources
from drkit.vault.points.signing import load_or_create_signer, load_verifier
from drkit.vault.site import Site, open_site
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.lab.planes import Plane, plane
from tests.support.postgres.dump_routes import start_server
from tests.support.vault.engines import run_backup
from tests.support.vault.memory_vault import MemoryVault
from tests.support.waiting import until

NODE = "k3s-w1"
WIKI = "/api/v1/namespaces/wiki"
VOLUMES = "/api/v1/persistentvolumes"
DEPLOYMENTS = "/apis/apps/v1/namespaces/wiki/deployments"
CNPG = "/apis/postgresql.cnpg.io/v1/namespaces/wiki"
BOOTSTRAP = {"initdb": {"database": "articles", "owner": "postgres"}}
_VAULTS = ("cluster", "databases")

PodHook = Callable[[Object], None]


def _object(version: str, kind: str, name: str, **body: Any) -> Object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": "wiki"}, **body}


def definition(kind: str, group: str = "postgresql.cnpg.io") -> Object:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    plural = f"{kind.lower()}s"
    version = {"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}
    spec = {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": [version]}
    return _object("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.{group}", spec=spec)


def _workload(name: str, claim: str, mount: Path, **container: Any) -> list[Object]:
    mounts = [{"name": "data", "mountPath": str(mount)}]
    pod = {
        "containers": [{"name": name, "image": name, "volumeMounts": mounts, **container}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": template}
    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return [
        _object("apps/v1", "Deployment", name, spec=spec),
        _object("v1", "PersistentVolumeClaim", claim, spec=request),
    ]


class LiveWiki:
    """``starts`` has the data that each pod of ``web`` found when it was started."""

    def __init__(
        self,
        directory: Path,
        cluster: Plane,
        postgres: LabPostgres,
        pod: LocalPod,
        *,
        in_memory: bool,
    ) -> None:
        self.directory = directory
        self.plane = cluster
        self.api = cluster.api
        self.postgres = postgres
        self.pod = pod
        self.page = directory / "pages/uploads/a.png"
        self.note = directory / "notes/note"
        self.starts: list[tuple[object, object]] = []
        self._on_start: list[PodHook] = []
        self._on_stop: list[PodHook] = []
        self._heartbeat = ""

        dump = 'if [ -e "$0" ]; then grep -vx damaged "$0"; else echo empty; fi'
        commands = {"backup": ["sh", "-c", dump, str(self.note)], "restore": ["dd", f"of={self.note}"]}
        settings = {
            "cluster": {"name": "shop", "kubeconfig": str(cluster.running.kubeconfig)},
            "vaults": {name: {"url": str(directory / name), "passphrase": {"env": "PASSPHRASE"}} for name in _VAULTS},
            "skip_volumes": ["wiki/notes"],
            "shrinkage": {"ignore": ["manifests:core/configmaps"]},
            "command_sources": [{"workload": "wiki/notes", "commands": commands}],
        }

        file = directory / "drkit.yaml"
        file.write_text(json.dumps(settings))
        config = load_config(file)
        load_or_create_signer(config, may_create=True)

        if in_memory:
            vaults = {name: MemoryVault(name) for name in _VAULTS}
            self.site = Site(config, cast("Any", vaults), load_verifier(config), file)
        else:
            self.site = open_site(file)

    @property
    def manifests(self) -> list[Object]:
        return [
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "wiki"}},
            _object("v1", "ConfigMap", "settings", data={"theme": "light"}),
            _object("postgresql.cnpg.io/v1", "Cluster", "db", spec={"instances": 1, "bootstrap": BOOTSTRAP}),
            _object("postgresql.cnpg.io/v1", "Pooler", "pool", spec={"instances": 1, "cluster": {"name": "db"}}),
            *_workload("web", "pages", Path("/pages"), env=[{"name": "HOSTS", "value": "pool notes"}]),
            _object("v1", "Service", "notes", spec={"selector": {"app": "notes"}, "ports": [{"port": 1}]}),
            *_workload("notes", "notes", self.note.parent),
        ]

    def deploy(self) -> None:
        self.plane.make(self.manifests)
        self.wait_for_pods()

        owners = self.api.get(f"{WIKI}/pods/db-1")["metadata"]["ownerReferences"]
        self.api.create(f"{WIKI}/secrets", {"metadata": {"name": "db-ca", "ownerReferences": owners}})

        self.page.parent.mkdir()
        self.write("good")

    def wait_for_pods(self) -> None:
        until(lambda: [pod["status"]["phase"] for pod in self.plane.objects(f"{WIKI}/pods")] == ["Running"] * 3)

    def write(self, text: str) -> None:
        """Write the same text to both files and the database."""
        script = f"drop table if exists note; create table note as select '{text}' as body"
        self.page.write_text(text)
        self.note.write_text(text)
        with self.postgres.dsn("articles").connect() as session:
            session.execute(script)

    def read(self) -> list[object]:
        return [self.page.read_text(), self.query(), self.note.read_text().strip()]

    def query(self, database: str = "articles") -> object:
        with self.postgres.dsn(database).connect() as session:
            has_table = session.execute("select to_regclass('note')").fetchall()[0][0]
            return has_table and session.execute("table note").fetchall()[0][0]

    def back_up(self, *kinds: str) -> str:
        sources = [source for source in discover_sources(start_discovery(self.site.config)) if source.kind in kinds]
        return run_backup(self.site.config, self.site.vaults, sources).descriptor.id

    @contextmanager
    def kubelet_hooks(self, on_start: PodHook, on_stop: PodHook) -> Iterator[None]:
        """Call the hooks before a pod is reported as running, and before it is removed."""
        self._on_start.append(on_start)
        self._on_stop.append(on_stop)
        try:
            yield
        finally:
            self._on_start.remove(on_start)
            self._on_stop.remove(on_stop)

    def reconcile(self, stop: threading.Event) -> None:
        while not stop.wait(0.2):
            with suppress(KubeRefused), process.cleaning_up():
                self._send_heartbeat()
                pods = self.plane.objects("/api/v1/pods")
                for claim in self.plane.objects(f"{WIKI}/persistentvolumeclaims"):
                    self._provision(claim)
                for volume in self.plane.objects(VOLUMES):
                    self._reclaim(volume)
                if (cluster := get_if_exists(self.api, f"{CNPG}/clusters/db")) and "status" not in cluster:
                    self._create_instance()
                for pod in pods:
                    with suppress(KubeRefused):
                        self._sync(pod)

    def _send_heartbeat(self) -> None:
        now = f"{datetime.now(UTC):%FT%TZ}"
        if now != self._heartbeat:
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now}
            self.api.patch(f"/api/v1/nodes/{NODE}/status", {"status": {"conditions": [ready]}})
            self._heartbeat = now

    def _sync(self, pod: Object) -> None:
        path = PodView.resource.object_path(*fields.namespaced_name(pod))

        if "deletionTimestamp" in pod["metadata"]:
            for hook in self._on_stop:
                hook(pod)
            self.api.delete(path, uid=pod["metadata"]["uid"], grace=0)
        elif "nodeName" not in pod["spec"]:
            self.api.create(f"{path}/binding", {"metadata": {"name": fields.name(pod)}, "target": {"name": NODE}})
        elif pod["status"]["phase"] == "Pending":
            self._start(pod, path)

    def _provision(self, claim: Object) -> None:
        uid = claim["metadata"]["uid"]
        path = self.directory / fields.name(claim)
        has_volume = any(volume["spec"]["hostPath"]["path"] == str(path) for volume in self.plane.objects(VOLUMES))
        if claim["status"]["phase"] != "Pending" or has_volume:
            return

        path.mkdir(exist_ok=True)
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "hostPath": {"path": str(path)},
            "claimRef": {"namespace": "wiki", "name": path.name, "uid": uid},
            "persistentVolumeReclaimPolicy": "Delete",
        }
        metadata = {"name": uid, "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}}
        self.api.create(VOLUMES, {"metadata": metadata, "spec": spec})

    def _reclaim(self, volume: Object) -> None:
        """Delete a volume with its files once its claim is deleted, as local-path does."""
        is_released = volume["status"]["phase"] in {"Released", "Failed"}
        if is_released and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            shutil.rmtree(volume["spec"]["hostPath"]["path"], ignore_errors=True)
            self.api.delete(f"{VOLUMES}/{fields.name(volume)}")

    def _create_instance(self) -> None:
        with self.postgres.dsn("postgres").connect() as session:
            session.execute("drop database if exists articles with (force)")
            session.execute("create database articles")

        uid = self.api.get(f"{CNPG}/clusters/db")["metadata"]["uid"]
        owner = {"apiVersion": "postgresql.cnpg.io/v1", "kind": "Cluster", "name": "db", "uid": uid, "controller": True}
        metadata = {"name": "db-1", "labels": {"cnpg.io/cluster": "db"}, "ownerReferences": [owner]}
        self.api.create(
            f"{WIKI}/pods", {"metadata": metadata, "spec": {"containers": [{"name": "postgres", "image": "x"}]}}
        )

        status = {"currentPrimary": "db-1", "targetPrimary": "db-1", "instanceNames": ["db-1"], "readyInstances": 1}
        self.api.patch(f"{CNPG}/clusters/db/status", {"status": status})

    def _start(self, pod: Object, path: str) -> None:
        for hook in self._on_start:
            hook(pod)

        name = pod["spec"]["containers"][0]["name"]
        if name == "web":
            self.starts.append((self.page.exists() and self.page.read_text(), self.query()))
        container = {"name": name, "ready": True, "containerID": "local://1", "state": {"running": {}}}
        status = {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [container],
        }
        self.api.patch(f"{path}/status", {"status": status})


@contextmanager
def live_wiki(directory: Path, lab_directory: Path, *, in_memory: bool = True) -> Iterator[LiveWiki]:
    """Run the wiki. Its vaults are Borg repositories unless they are ``in_memory``."""
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        cluster = stack.enter_context(plane())
        server = stack.enter_context(start_server(lab_directory))
        pod = LocalPod(server.postgres, server.directory / "postgres")
        patch.setattr(HttpApi, "execute", pod.execute)
        patch.setenv("PASSPHRASE", "correct horse battery staple")
        for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
            patch.setenv(variable, str(directory / variable))

        status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
        cluster.api.create("/api/v1/nodes", {"metadata": {"name": NODE}, "status": status})
        cluster.make([definition("Cluster"), definition("Pooler")])
        cluster.kubectl("wait", "--for=condition=established", "crd", "--all")

        wiki = LiveWiki(directory, cluster, server.postgres, pod, in_memory=in_memory)
        stop = threading.Event()
        thread = threading.Thread(target=wiki.reconcile, args=(stop,))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)

        wiki.deploy()
        yield wiki
