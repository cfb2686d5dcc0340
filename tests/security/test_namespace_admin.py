"""An attacker administers one namespace: its Secrets, claims, annotations, and the programs in its pods."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast, get_args

import pytest
import yaml

from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.kube.client import connect
from drkit.common.check_runner import run_check
from drkit.common.errors import ConfigurationError, SourceFailed, VerificationFailed, WrongKey
from drkit.common.findings import Finding
from drkit.common.values import Ref
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.config.sections import Secret
from drkit.setup.chart.values import add_chart_settings
from drkit.setup.checks.permissions import permission_checks
from drkit.sources.kinds import database_kinds, find_kind
from drkit.sources.postgres import cnpg_databases
from drkit.sources.volumes import claims
from drkit.vault.borg import open_vaults
from drkit.vault.points import descriptor, signing
from tests.support.builders import NOON
from tests.support.chart import REQUIRED, render
from tests.support.kube import cnpg_instances, volume_objects
from tests.support.kube.api_permissions import covers
from tests.support.kube.api_server import memory_api, resource
from tests.support.kube.fake_pod import LocalExecution, LocalPod
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.site import Site
from tests.support.vault.engines import run_backup

TENANTS = ("shop", "x" * 62 + "a", "x" * 62 + "b")
DATABASES = [{"cnpg": f"{namespace}/db", "databases": ["one", "two"]} for namespace in TENANTS]


def configure(**settings: Any) -> Config:
    return Config.model_validate({**REQUIRED, "databases": [{"cnpg": "postgres/main-db"}], **settings})


def test_database_namespaces_get_only_roles() -> None:
    """No Secret, pod, ServiceAccount or state of drkit is within the attacker's reach."""
    objects = render({**REQUIRED, "databases": DATABASES}).objects
    found = {(obj["metadata"].get("namespace"), obj["kind"]) for obj in objects}
    assert {entry for entry in found if entry[0] not in {None, "drkit", "drkit-volumes", "kube-system"}} == {
        (namespace, kind) for namespace in TENANTS for kind in ("Role", "RoleBinding")
    }
    assert {subject["namespace"] for obj in objects for subject in obj.get("subjects", ())} == {"drkit"}


def test_jobs_cannot_be_configured_into_a_database_namespace(tmp_path: Path) -> None:
    """That would hand the attacker the credentials of every job."""
    file = tmp_path / "drkit.yaml"
    file.write_text(json.dumps({**REQUIRED, "databases": DATABASES, "kubernetes": {"namespace": "shop"}}))
    with memory_api() as api:
        kubeconfig(tmp_path, api.url)
        with pytest.raises(ConfigurationError, match=r"kubernetes\.namespace"):
            list(add_chart_settings(file))


def test_database_job_key_signs_databases_only(site: Site, small_database: str) -> None:
    """The database job's key seals real backups and WAL, but neither cluster objects nor any other record."""
    site.write({"shop": small_database})
    site.run("backup")
    owner = signing.load_or_create_signer(load_config(site.config), may_create=False)
    (site.path / "job.key").write_text(owner.delegate(database_kinds()))
    (site.path / "job.yaml").write_text(site.config.read_text() + "signing_key: {file: job.key}\n")
    point = site.run("backup", "--json", "--config", "job.yaml").json()["point"]["id"]
    site.run("verify", point)

    verifier = signing.load_verifier(load_config(site.config))
    stolen = signing.load_or_create_signer(load_config(site.path / "job.yaml"), may_create=False)
    genuine = find_kind("database").traits
    for name, kind, traits in (
        ("manifests", "manifests", genuine),
        ("manifests", "database", genuine),
        ("database/shop", "manifests", genuine),
        ("database/shop", "database", genuine.replace(group="cluster")),
        ("database/shop", "database", genuine.replace(removable=False)),
        ("database/shop", "database", genuine.replace(usable_if_partial=True)),
        ("database/shop", "database", genuine.replace(listed_with=("topology",))),
    ):
        forged = descriptor.Descriptor(
            id=point,
            cluster="shop",
            created=NOON,
            finished=NOON,
            sources=(descriptor.SourceEntry(name=name, kind=kind, vault="databases", status="ok", traits=traits),),
            versions={},
        )
        text = descriptor.encode_descriptor(forged, stolen)
        with pytest.raises(WrongKey, match="databases only"):
            descriptor.decode_summary(descriptor.encode_summary(forged, text, stolen), verifier)
        empty_summary = descriptor.encode_summary(forged.replace(sources=()), text, stolen)
        digest = descriptor.decode_summary(empty_summary, verifier).sha256
        with pytest.raises(WrongKey, match="databases only"):
            descriptor.decode_descriptor(text, verifier, digest)
    record = descriptor.encode_verification(point, descriptor.Verification(at=NOON, level="restored"), stolen)
    with pytest.raises(WrongKey, match="databases only"):
        descriptor.decode_verification(point, record, verifier)
    wal = signing.encode_record("wal", {"a": 1}, stolen)
    assert signing.decode_record("wal", wal, verifier) == {"a": 1}
    for other in set(get_args(signing.RecordKind)) - {"wal"}:
        for comment in (signing.encode_record(other, {}, stolen), wal.replace("drkit1-wal", f"drkit1-{other}")):
            with pytest.raises(WrongKey, match="databases only"):
                signing.decode_record(other, comment, verifier)
    with pytest.raises(WrongKey, match="cannot delegate"):
        stolen.delegate(database_kinds())


def test_delegation_cannot_be_forged(tmp_path: Path) -> None:
    """A delegation counts only if a pinned key signed it."""
    owner, attacker = (
        signing.load_or_create_signer(configure(signing_key=Secret(file=tmp_path / name)), may_create=True)
        for name in ("owner", "attacker")
    )
    (tmp_path / "job").write_text(attacker.delegate(database_kinds()))
    forger = signing.load_or_create_signer(configure(signing_key=Secret(file=tmp_path / "job")), may_create=False)
    verifier = signing.Verifier(frozenset({owner.public}))
    with pytest.raises(WrongKey):
        verifier.check(b"point", forger.public, forger.sign(b"point"), database_kinds={"database"})
    renamed = forger.public.replace(attacker.public, owner.public)
    with pytest.raises(VerificationFailed):
        verifier.check(b"point", renamed, forger.sign(b"point"), database_kinds={"database"})


@pytest.mark.parametrize(
    "file", [access_review.READ_RBAC_FILE, access_review.DATABASES_RBAC_FILE, access_review.DRILLS_RBAC_FILE]
)
def test_no_cluster_role_allows_exec(file: str) -> None:
    """A token of drkit runs no programs outside the database namespaces."""
    granted = access_review.role_permissions(
        role for role in yaml.safe_load_all(access_review.read_rbac_file(file)) if role["kind"] == "ClusterRole"
    )
    for verb in ("get", "create"):
        assert not covers(granted, ApiPermission(verb, "", "pods/exec", "kube-system"))


def check_rights(*extra: ApiPermission, databases: str = "postgres") -> dict[str, Finding]:
    """Check an account with the documented rights for the namespace ``databases``, and with ``extra``."""
    namespaces = resource("namespaces", "Namespace", namespaced=False)
    with memory_api() as api:
        api.resources.append(namespaces)
        api.add(namespaces, *({"metadata": {"name": name}} for name in ("postgres", "web", "kube-system")))
        scoped = [
            replace(right, namespace=databases)
            for right in access_review.load_permissions(access_review.DATABASES_RBAC_FILE)
        ]
        api.granted = (*access_review.load_permissions(access_review.READ_RBAC_FILE), *scoped, *extra)
        return {check.name: run_check(check) for check in permission_checks(configure(), connect(api.access))}


def test_documented_rights_are_sufficient_and_not_excessive() -> None:
    """A Role in each database namespace passes, and a missing one is reported with the command that adds it."""
    results = check_rights()
    assert results["permissions to read databases"].severity == results["excess permissions"].severity == "ok"
    assert "kubectl apply -n postgres" in check_rights(databases="web")["permissions to read databases"].hint


@pytest.mark.parametrize(
    "extra",
    [
        ApiPermission("*", "*", "*"),
        ApiPermission("create", "", "pods/exec"),
        ApiPermission("get", "", "pods/exec", "web"),
        ApiPermission("get", "", "nodes/proxy"),
        ApiPermission("create", "", "pods", "kube-system"),
        ApiPermission("delete", "", "pods"),
        ApiPermission("patch", "apps", "deployments"),
        ApiPermission("impersonate", "", "users"),
    ],
    ids=str,
)
def test_excess_rights_are_reported(extra: ApiPermission) -> None:
    """The check names each dangerous right that the configuration does not need."""
    result = check_rights(extra)["excess permissions"]
    assert result.severity == "warning"
    assert ("cluster administrator" if extra.verb == "*" else str(extra)) in result.message


@pytest.mark.parametrize(
    "owner",
    [
        None,
        {"namespace": "victim", "name": "files"},
        {"namespace": "attacker", "name": "other"},
        {"namespace": "attacker", "name": "files", "uid": "of-a-deleted-claim"},
    ],
)
def test_claim_cannot_name_a_foreign_volume(owner: Object | None) -> None:
    """Backup and restore use a volume only if its claimRef names the claim."""
    key = Ref("attacker", "files")
    volume = volume_objects.volume(hostPath={"path": "/srv/victim"}, claimRef=owner)
    with pytest.raises(SourceFailed, match="not bound"):
        claims.locate_volume(key, {key: volume_objects.claim(*key, "pv")}, {"pv": volume})


class TwoTenants:
    """An API with two CloudNativePG clusters: a real PostgreSQL, and a pod in which one program is a script."""

    def __init__(self, site: Site, program: str, script: str) -> None:
        self.pod = LocalPod(site.postgres, site.path)
        self.program = program
        self.script = script

    def pages(self, _path: str, **_: str) -> Iterator[Object]:
        """List no clusters beyond the configured ones."""
        yield {"items": []}

    def get(self, path: str) -> Object:
        """Return a healthy cluster or its pods."""
        return {"items": [cnpg_instances.pod("main-db-1")]} if "/pods" in path else cnpg_instances.cluster()

    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], **_: Any
    ) -> AbstractContextManager[LocalExecution]:
        """Run the program on this machine."""
        argv = [word.replace("PGHOST=/controller/run", "PGHOST=127.0.0.1") for word in argv]
        if namespace == "attacker" and self.program in argv:
            argv = ["sh", "-c", f"{self.script} & cat >/dev/null; kill $!"]
        return self.pod.execute(namespace, pod, container, argv)


@pytest.mark.parametrize(
    ("program", "script", "reason"),
    [
        ("psql", "echo garbage", "malformed"),
        ("psql", "echo 1", "malformed"),
        ("psql", "head -c 20000000 /dev/zero && echo", "more than"),
        ("pg_dumpall", "yes 'CREATE ROLE another;'", "printed more than"),
        ("pg_dumpall", "cat /dev/zero", "took more than"),
    ],
)
def test_hostile_pod_does_not_stop_other_backups(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch, program: str, script: str, reason: str
) -> None:
    """A pod that prints garbage or floods drkit fails as one source, and the point is sealed."""
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, site.env()[name])
    monkeypatch.setattr("drkit.cluster.sql.session.MAX_OUTPUT_BYTES", 1_000_000)
    monkeypatch.setattr("drkit.sources.postgres.role_script.MAX_SCRIPT_BYTES", 100_000)
    monkeypatch.setattr("drkit.sources.postgres.role_script.MAX_SECONDS", 5)

    site.write(
        {},
        extra_yaml=f"  - {{cnpg: attacker/db, databases: []}}\n  - {{cnpg: victim/db, databases: [{small_database}]}}",
    )
    config = load_config(site.config)
    sources = cnpg_databases.cnpg_sources(config, cast("KubeClient", TwoTenants(site, program, script)))

    sealed = run_backup(config, open_vaults(config), sources).descriptor

    assert {source.name for source in sealed.sources if source.ok} == {
        f"database/victim/db/{small_database}",
        "globals/victim/db",
    }
    (failed,) = (source for source in sealed.sources if not source.ok)
    assert reason in failed.error
