"""An attacker administers one namespace: its Secrets, claims, annotations, and the programs in its pods."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, cast

import pytest
import yaml

from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.kube.client import connect
from drkit.cluster.workloads import claims
from drkit.common.check_runner import run_check
from drkit.common.errors import SourceFailed
from drkit.common.findings import Finding
from drkit.common.values import Ref
from drkit.config.loader import load_config
from drkit.config.model import Config
from drkit.setup.checks.permissions import permission_checks
from drkit.sources.postgres import cnpg_databases
from drkit.vault.borg import open_vaults
from tests.support.chart import REQUIRED
from tests.support.kube import cnpg_instances, volume_objects
from tests.support.kube.api_permissions import covers
from tests.support.kube.api_server import memory_api, resource
from tests.support.kube.fake_pod import LocalExecution, LocalPod
from tests.support.site import Site
from tests.support.vault.engines import run_backup

pytestmark = pytest.mark.slow


def configure() -> Config:
    return Config.model_validate({**REQUIRED, "databases": [{"cnpg": "postgres/main-db"}]})


@pytest.mark.parametrize(
    "file", [access_review.READ_RBAC_FILE, access_review.DATABASES_RBAC_FILE, access_review.DRILLS_RBAC_FILE]
)
def test_no_cluster_role_allows_exec(file: str) -> None:
    """Outside the Helm chart, a token of drkit runs no programs outside the database namespaces."""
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


class TwoClusters:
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
    sources = cnpg_databases.cnpg_sources(config, cast("KubeClient", TwoClusters(site, program, script)))

    sealed = run_backup(config, open_vaults(config), sources).descriptor

    assert {source.name for source in sealed.sources if source.ok} == {
        f"database/victim/db/{small_database}",
        "globals/victim/db",
    }
    (failed,) = (source for source in sealed.sources if not source.ok)
    assert reason in failed.error
