"""Rehearsals in namespaces of a live cluster: their contents and their removal after expiry."""

from __future__ import annotations

from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.clock import SystemClock, to_text
from drkit.cluster.api import connect
from drkit.config.model import Target
from drkit.cronjobs.pods import labels as own_labels
from drkit.errors import TargetNotEmpty
from drkit.restore import rebuild_plan
from drkit.restore.applying import Applying
from drkit.restore.engine import journal
from drkit.restore.engine.action import Call
from drkit.restore.engine.plan import Plan, Step
from drkit.restore.machines import Machines
from drkit.restore.quarantine import EXPIRES, RESTORE, labels
from drkit.restore.rebuild import Means
from drkit.restore.rehearsal import make_namespaces, reap_namespaces
from drkit.restore.sealed_objects import MANIFESTS, SealedObjects
from drkit.restore.wanted import PARTS
from tests.contract.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, memory_api, resource
from tests.contract.cluster_site import ClusterSite, cluster_site
from tests.old_cluster import Heard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.cluster.api import HttpApi
    from drkit.cluster.kube import Resource
    from drkit.restore.new_cluster import NewCluster

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    """Serve a cluster with two regular namespaces."""
    with memory_api() as api:
        for name in ("default", "docfast"):
            api.add(NAMESPACES, {"metadata": {"name": name, "uid": f"uid-{name}"}})
        yield api


def names(memory: MemoryApi) -> set[str]:
    """Return the names of all namespaces."""
    return {obj["metadata"]["name"] for obj in memory.objects[NAMESPACES.path]}


def test_what_has_outlived_its_time_goes_and_nothing_else(memory: MemoryApi) -> None:
    api = connect(memory.access)
    make_namespaces(api, ["a-copy", "b-copy"], labels("first", NOW))
    make_namespaces(api, ["c-copy"], labels("second", NOW + timedelta(hours=1)))
    assert list(reap_namespaces(api, NOW - timedelta(seconds=1))) == []
    assert {removed.name for removed in reap_namespaces(api, NOW)} == {"a-copy", "b-copy"}
    assert list(reap_namespaces(api, NOW)) == []
    assert names(memory) == {"default", "docfast", "c-copy"}


def test_a_rehearsal_goes_on_with_its_own_namespaces(memory: MemoryApi) -> None:
    api = connect(memory.access)
    for _ in range(2):
        make_namespaces(api, ["a-copy"], labels("first", NOW))
    assert names(memory) == {"default", "docfast", "a-copy"}


@pytest.mark.parametrize("taken", ["docfast", "a-copy"])
def test_a_namespace_of_others_is_not_taken(memory: MemoryApi, taken: str) -> None:
    """The rehearsal's labels would cause the namespace to be removed later."""
    api = connect(memory.access)
    make_namespaces(api, ["a-copy"], labels("first", NOW))
    before = memory.objects[NAMESPACES.path]
    with pytest.raises(TargetNotEmpty, match=taken):
        make_namespaces(api, [taken], labels("second", NOW))
    assert memory.objects[NAMESPACES.path] == before


SECRETS = resource("secrets", "Secret")
CRON_JOBS = resource("cronjobs", "CronJob", "batch")
ISSUERS = resource("issuers", "Issuer", "cert-manager.io")
INGRESSES = resource("ingresses", "Ingress", "networking.k8s.io")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a cluster with an application and objects that a rehearsal must not copy."""
    mounted = {"volumes": [{"name": "a", "secret": {"secretName": "vault-key"}}], "containers": []}
    job = {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": {"spec": mounted}}}}
    with cluster_site(tmp_path, monkeypatch) as cluster:
        cluster.config = cluster.config.model_copy(update={"clusters": {"here": Target()}})
        cluster.api.resources = [NAMESPACES, CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS, INGRESSES]
        cluster.api.add(NAMESPACES, {"metadata": {"name": "docfast", "uid": "1"}})
        cluster.api.add(CONFIG_MAPS, {"metadata": {"name": "settings", "namespace": "docfast"}, "data": {"a": "b"}})
        for name in ("vault-key", "of-the-application"):
            cluster.api.add(SECRETS, {"metadata": {"name": name, "namespace": "docfast"}, "data": {}})
        marked = {"name": "drkit-databases", "namespace": "docfast", "labels": own_labels("databases")}
        cluster.api.add(CRON_JOBS, {"metadata": marked, "spec": job})
        cluster.api.add(ISSUERS, {"metadata": {"name": "letsencrypt", "namespace": "docfast"}, "spec": {"acme": {}}})
        cluster.api.add(INGRESSES, {"metadata": {"name": "docfast", "namespace": "docfast"}, "spec": {"rules": []}})
        yield cluster


class _Here:
    """A restore target that connects to the in-memory API."""

    def __init__(self, api: MemoryApi) -> None:
        self._api = connect(api.access)

    def api(self, _: Call) -> HttpApi:
        return self._api


def rehearse(site: ClusterSite, over: datetime, part: str = "docfast") -> str:
    """Restore a subset of ``docfast`` into ``docfast-copy`` and return the restore ID."""
    details = {"parts": [part], "namespaces": {"docfast": "docfast-copy"}, "expires": to_text(over)}
    step = Step("objects apply", rebuild_plan.APPLY, "apply", (), details)
    sources = {source.name: source for source in site.backup().sources}
    plan, clock = Plan("here", (step,), (), (), PARTS), SystemClock()
    restore_journal = journal.begin("here", "20260301t120000z-abc123", plan.as_json())
    attempt = journal.Attempt(restore_journal, clock, 1, clock.now(), clock.monotonic())
    context = Means(plan, site.config, {"cluster": site.vault}, sources, {}, old_is_dead=False, clock=clock, reporter=Heard())
    with ExitStack() as stack, Machines(plan, site.config) as machines:
        sealed = SealedObjects(context.vaults, {MANIFESTS: sources[MANIFESTS]}, details, stack)
        actions = Applying(context, machines, sealed, cast("NewCluster", _Here(site.api))).actions()
        with Heard().task("apply") as task:
            actions[rebuild_plan.APPLY].run(Call(step, attempt, begun_before=False, results={}, task=task))
    return restore_journal.restore


def there(site: ClusterSite, kind: Resource, namespace: str) -> dict[str, Any]:
    """Return the objects of a kind in a namespace, by name."""
    found = site.api.objects.get(kind.path, [])
    return {obj["metadata"]["name"]: obj for obj in found if obj["metadata"].get("namespace") == namespace}


def test_a_namespace_is_rehearsed_beside_the_one_that_lives(site: ClusterSite) -> None:
    """The copy has no vault key, Issuer or Ingress, and its CronJob is suspended."""
    originals = {kind.path: there(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)}
    restore = rehearse(site, NOW)
    assert set(there(site, CONFIG_MAPS, "docfast-copy")) == {"settings"}
    assert set(there(site, SECRETS, "docfast-copy")) == {"of-the-application"}
    assert there(site, ISSUERS, "docfast-copy") == {}
    assert there(site, INGRESSES, "docfast-copy") == {}
    assert there(site, CRON_JOBS, "docfast-copy")["drkit-databases"]["spec"]["suspend"] is True
    assert {kind.path: there(site, kind, "docfast") for kind in (CONFIG_MAPS, SECRETS, CRON_JOBS, ISSUERS)} == originals
    (copied,) = [obj for obj in site.api.objects[NAMESPACES.path] if obj["metadata"]["name"] == "docfast-copy"]
    assert copied["metadata"]["labels"][RESTORE] == restore
    assert copied["metadata"]["labels"][EXPIRES] == f"{NOW.timestamp():.0f}"
    assert [removed.name for removed in reap_namespaces(connect(site.api.access), NOW)] == ["docfast-copy"]
    assert names(site.api) == {"docfast"}


def test_the_vaults_key_stays_out_where_secrets_alone_are_wished(site: ClusterSite) -> None:
    """The key is identified through drkit's CronJobs, even if those are not selected."""
    rehearse(site, NOW, "docfast/Secret")
    assert set(there(site, SECRETS, "docfast-copy")) == {"of-the-application"}
    assert there(site, CRON_JOBS, "docfast-copy") == {}
