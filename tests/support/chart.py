"""The Helm chart as the real Helm renders it, and the files that each of its pods mounts."""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import pytest
import yaml

from drkit.backup.recovery_key.key import Address, RecoveryKey, generate_secret, record_file, write_record
from drkit.cluster.kube.access_review import ApiPermission, role_permissions
from drkit.cluster.kube.api import Object
from drkit.common import state
from drkit.config.in_pod import COMPONENT_VARIABLE, KEYS_DIRECTORY, RECOVERY_RECORD_KEY
from drkit.config.loader import load_config
from drkit.config.references import find_secret_references
from drkit.config.sections import Secret
from drkit.setup.chart.secrets import SecretEntries, collect_secrets
from drkit.vault.points import signing
from drkit_lab.packages import HELM_VERSION, ensure_helm
from tests.support import ROOT
from tests.support.cluster_views import make_node
from tests.support.kube.api_server import resource

CHART = ROOT / "cronjobs"
HELM_3 = "3.19.0"
USER = 10001
"""The user of the image and of the pods."""
_CRONJOBS = ("backup", "copy", "verify", "verify-deep", "prune", "drills", "rehearsal")
COMPONENTS = ("service", *_CRONJOBS, "drills-away", "check", "uninstall")
NODES = (make_node("server", ["control-plane"], ["10.0.0.2"]), make_node("worker", [], ["10.0.0.3"]))
HOST_KEY = "ssh-ed25519 " + base64.b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(32)).decode()
SECRETS = resource("secrets", "Secret")
PODS = resource("pods", "Pod")
CRONJOBS = resource("cronjobs", "CronJob", "batch")
JOBS = resource("jobs", "Job", "batch")
NODE_OBJECTS = resource("nodes", "Node", namespaced=False)
_USERS_CACHE = str(state.cache_dir().parent)

Values = Mapping[str, Any]


def vault(name: str, **settings: Any) -> dict[str, Any]:
    """Return the settings of a vault with credentials of its own."""
    ssh = {"key": f"{name}.key", "prune_key": f"{name}.prune-key", "known_hosts": "known_hosts"}
    ssh["space_key"] = "vaults.space-key"
    url = f"ssh://u1@box.example:23/./{name}"
    return {"url": url, "passphrase": {"file": f"{name}.passphrase"}, "ssh": ssh, **settings}


REQUIRED: Values = {
    "cluster": {
        "name": "shop",
        "kubeconfig": "kubeconfig",
        "ssh": {"user": "root", "key": "root.key", "known_hosts": "known_hosts"},
    },
    "vaults": {
        "cluster": vault("cluster"),
        "databases": vault("databases"),
    },
    "notify": {"ping": {"backup": {"file": "ping.url"}}},
    "kubernetes": {"namespace": "drkit"},
}
"""The least that the chart accepts."""


def _patch(api_version: str, kind: str, namespace: str | None = None, **content: Any) -> dict[str, Any]:
    metadata = {"name": "web", **({"namespace": namespace} if namespace else {})}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **content}


_BOX_TOKENS = {"token": {"file": "box.token"}}
EVERY_OPTION: Values = {
    **REQUIRED,
    "cluster": {
        **REQUIRED["cluster"],
        "ssh": {**REQUIRED["cluster"]["ssh"], "port": 2222},
        "servers": [{"name": "server", "address": "192.0.2.1"}],
        "token": {"file": "read.token"},
        "vaults": ["cluster", "far"],
    },
    "vaults": {
        "cluster": vault("cluster", storage_box=_BOX_TOKENS),
        "databases": vault("databases", keep={"monthly": 4}),
        "far": vault("far", url="ssh://borg@far.example/./far"),
        "offsite": vault("offsite"),
    },
    "copies": {
        name: {"url": url, "access_key": {"file": "s3.id"}, "secret_key": {"file": "s3.secret"}, "wal": True}
        for name, url in {"bucket": "https://s3.example/shop", "home": "http://nas.example:9000/shop"}.items()
    },
    "databases": [
        {"cnpg": "postgres/main-db", "continuous": True, "vaults": ["databases", "offsite"]},
        {"cnpg": "tenant/db", "databases": ["one", "no"]},
        {"name": "billing", "dsn": {"file": "billing.dsn"}},
    ],
    "volumes": [
        {"claim": "blog/files", "vaults": ["far"]},
        {"namespace": "wiki", "exclude": ["cache"]},
        {"claim": "cloud/data", "hooks": {"before": "sync"}},
    ],
    "command_sources": [{"workload": "store/db", "preset": "mysql"}, {"workload": "blog/cache", "preset": "redis"}],
    "stall_timeout": 12_000_000,
    "staging": "/srv/staging",
    "patches": [
        _patch("apps/v1", "Deployment", "blog", spec={"replicas": 3, "paused": None, "minReadySeconds": 2**31 - 1}),
        _patch("v1", "ConfigMap", "blog", data={"on": "0644", "text": 'a: <b> & "ü" 🙂\n{{ .Values }}\t$(A)\n'}),
        _patch("networking.k8s.io/v1", "NetworkPolicy", "wiki", create=True),
        _patch("storage.k8s.io/v1", "StorageClass"),
        {"chart": "traefik", "values": {"deployment": {"replicas": 2}, "affinity": None}},
    ],
    "failover": {"profile": "fast", "nodes": {"grace": 20}, "patches": [_patch("v1", "Service", "store")]},
    "health": [{"url": "https://shop.example:8443/health"}, {"url": "http://shop.example/health"}],
    "drills": {"allow": ["worker-down"], "provider": "hetzner", "token": {"file": "write.token"}, "watchdog": "server"},
    "rehearsal": {"budget": 0.5, "to": "new-cluster"},
    "schedule": {
        "time_zone": "Europe/Berlin",
        "limit": "2h",
        "backup": "0 * * * *",
        "verify": "5 6 * * *",
        "verify_deep": "0 5 * * 6",
        "drills": "0 1 * * 6",
        "rehearsal": "0 2 * * *",
        "reap": None,
    },
    "notify": {
        "urls": [{"file": "notify.url"}],
        "ping": {"backup": {"file": "ping.url"}},
    },
    "dns": [{"provider": "cloudflare", "token": {"file": "dns.token"}, "read_token": {"file": "dns.read-token"}}],
    "targets": {"new-cluster": {"provider": "hetzner", "token": {"file": "write.token"}}},
    "kubernetes": {
        "namespace": "backup",
        "image": "registry.example:5000/drkit:1.2@sha256:0f",
        "image_pull_secrets": ["registry"],
        "monitoring_namespace": "prometheus",
        "storage": "3Gi",
        "storage_class": "fast",
        "scratch": "50Gi",
        "memory": "2Gi",
        "download_programs": True,
        "env": {"HTTPS_PROXY": "http://proxy:3128", "NUMBER": "1"},
    },
}


@contextmanager
def users_cache() -> Iterator[None]:
    """Leave the empty cache directory of a test, into which Helm would be downloaded again."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", _USERS_CACHE)
        yield


def run_helm(*arguments: str, values: Values, version: str = HELM_VERSION) -> subprocess.CompletedProcess[str]:
    """Run a command of Helm on the chart."""
    with users_cache():
        argv = [str(ensure_helm(version)), *arguments, str(CHART), "--values=-"]
    return subprocess.run(
        argv, input=json.dumps(values, ensure_ascii=False), capture_output=True, text=True, check=False
    )


@dataclass(frozen=True)
class Render:
    """The output of ``helm template``, including the hooks."""

    text: str

    @cached_property
    def objects(self) -> list[Object]:
        return [obj for obj in yaml.load_all(self.text, yaml.CSafeLoader) if obj]

    def of_kind(self, kind: str) -> dict[str, Object]:
        """Return the objects of one kind by their component."""
        return {_component(obj): obj for obj in self.objects if obj["kind"] == kind}

    @property
    def pods(self) -> dict[str, Object]:
        """The pod or the pod template of each component."""
        pods = {}
        for obj in self.objects:
            pod = obj.get("spec", {}).get("jobTemplate", obj).get("spec", {}).get("template", obj)
            if "containers" in pod.get("spec", {}):
                pods[_component(pod)] = pod
        return pods

    def secrets(self, component: str) -> list[str]:
        """Return the names of the Secrets that a pod mounts."""
        volumes = (volume["projected"] for volume in self.pods[component]["spec"]["volumes"] if "projected" in volume)
        return [source["secret"]["name"] for volume in volumes for source in volume["sources"]]

    def permissions(self, component: str) -> tuple[ApiPermission, ...]:
        """Return what the roles that are bound to a pod's account grant, without regard to ``resourceNames``."""
        account = self.pods[component]["spec"]["serviceAccountName"]
        objects = self.objects
        bound = {
            (obj["roleRef"]["kind"], obj["metadata"].get("namespace"), obj["roleRef"]["name"])
            for obj in objects
            if account in {subject["name"] for subject in obj.get("subjects", ())}
        }
        return role_permissions(
            obj for obj in objects if (obj["kind"], obj["metadata"].get("namespace"), obj["metadata"]["name"]) in bound
        )


def _component(obj: Object) -> str:
    return str(obj["metadata"]["labels"]["app.kubernetes.io/component"])


def render(values: Values = EVERY_OPTION, version: str = HELM_VERSION) -> Render:
    """Return the release for a ``drkit.yaml``, in the namespace that it names."""
    return _render(json.dumps(values), version)


@cache
def _render(text: str, version: str) -> Render:
    values = json.loads(text)
    namespace = f"--namespace={values['kubernetes']['namespace']}"
    result = run_helm("template", "drkit", namespace, values=values, version=version)
    assert result.returncode == 0, result.stderr
    return Render(result.stdout)


class Installation:
    """The user's machine after ``drkit init --kubernetes``. The secret in the file NAME is ``secret of NAME``."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch, values: Values = EVERY_OPTION) -> None:
        for variable in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
            monkeypatch.setenv(variable, str(directory / variable))

        self.directory = directory
        self.values = values

        self.file = directory / "drkit.yaml"
        self.file.write_text(json.dumps(values, ensure_ascii=False))
        self.config = load_config(self.file)
        self.signer = signing.load_or_create_signer(self.config, may_create=True)

        hosts = ("[box.example]:23", "far.example", "[192.0.2.1]:2222", "[10.0.0.2]:2222", "10.0.0.2", "10.0.0.3")
        (directory / "known_hosts").write_text("".join(f"{host} {HOST_KEY}\n" for host in hosts))
        for reference in find_secret_references(self.config):
            file = reference.value.file if isinstance(reference.value, Secret) else reference.value
            if file and not file.exists():
                file.write_text(f"secret of {file.name}\n")

        self.key = RecoveryKey("shop", generate_secret())
        write_record(self.file, self.key.new_record())

    def use_local_vaults(self, pod: Path) -> RecoveryKey:
        """Make the vaults directories, here and in a mounted pod. Return a recovery key that leads there."""
        vaults = self.directory / "vaults"
        for file in (self.file, pod):
            file.write_text(re.sub(r"ssh://[^\"]+/\.", str(vaults), file.read_text()))

        # drkit gives a pod only the lines of the vault's host, which a directory does not have.
        for file in pod.parent.glob(f"{KEYS_DIRECTORY}/vaults.*.known_hosts"):
            shutil.copy(self.directory / "known_hosts", file)

        address = Address(load_config(self.file).vaults["cluster"].url)
        write_record(self.file, self.key.new_record().replace(vaults={"cluster": address}))
        shutil.copy(record_file(self.file), pod.parent / KEYS_DIRECTORY / RECOVERY_RECORD_KEY)
        return replace(self.key, addresses=(address,))

    def collect(self, restore: str = "") -> SecretEntries:
        return collect_secrets(self.file, NODES, restore)

    def mount(self, component: str, secrets: SecretEntries, release: Render | None = None) -> Path:
        """Write what a pod has in ``/etc/drkit``, and return its ``drkit.yaml``."""
        release = release or render(self.values)
        file = self.directory / "pods" / component / "drkit.yaml"
        (file.parent / KEYS_DIRECTORY).mkdir(parents=True, exist_ok=True)
        file.write_text(release.of_kind("ConfigMap")["service"]["data"]["drkit.yaml"])

        for name in release.secrets(component):
            for key, content in secrets[name].items():
                (file.parent / KEYS_DIRECTORY / key).write_bytes(content)
        return file


@contextmanager
def as_component(component: str) -> Iterator[None]:
    """Let this process read configurations as one of the chart's pods does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(COMPONENT_VARIABLE, component)
        yield
