"""A refused object does not stop the steps of a restore, and limits come last."""

from __future__ import annotations

import pytest

from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref
from drkit.sources.postgres.restore.cnpg_step import RecreateCluster
from drkit.sources.postgres.restore.database_steps import DatabaseStep, LoadDatabase
from tests.support.kube.api_server import CONFIG_MAPS, resource
from tests.support.kube.cluster_site import ClusterSite
from tests.support.restore.owned_objects import CLUSTERS, SEALED, add, restoring, site

__all__ = ["site"]


def test_refused_objects_are_retried_at_the_end_and_then_named(site: ClusterSite) -> None:
    quotas = resource("resourcequotas", "ResourceQuota")
    site.api.resources.append(quotas)
    add(site.api, quotas, "small")
    for name in ("good", "late", "bad"):
        add(site.api, CONFIG_MAPS, name)
    with restoring(site) as work:
        site.api.fail("configmaps/late[?]", status=422)
        site.api.fail("configmaps/bad[?]", status=422, times=100, body=b'{"message": "invalid"}')
        work.run("apply")
        assert not site.api.objects.get(quotas.path)
        assert not work.run("objects").equal
    retry = "drkit restore --to new --point latest --only manifests/shop/configmaps/bad"
    assert work.unrestored == [("ConfigMap shop/bad", "invalid", retry)]
    assert len(site.api.objects[quotas.path]) == 1


def test_kind_that_the_backup_could_not_read_is_named(site: ClusterSite) -> None:
    site.api.fail("/sealedsecrets", status=403, times=100)
    with restoring(site) as work:
        work.run("apply")
    assert [subject for subject, _, _ in work.unrestored] == ["the newest state of bitnami.com/v1alpha1/sealedsecrets"]


def test_lost_node_port_makes_a_rebuild_partial(site: ClusterSite) -> None:
    services = resource("services", "Service")
    site.api.resources.append(services)
    add(site.api, services, "web")
    site.api.objects[services.path][0]["spec"] = {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}
    with restoring(site) as work:
        work.run("apply")
        site.api.objects[services.path][0]["spec"]["ports"][0]["nodePort"] = 31000
        assert work.run("objects").differing_objects == 1
    assert [item[:2] for item in work.unrestored] == [
        ("fields of core/services shop/web", "spec.ports[0].nodePort changed")
    ]


def test_refused_pooler_is_named_with_a_command_that_accepts_a_partial_export(
    site: ClusterSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_without_an_operator(*_: object) -> None:
        add(site.api, CLUSTERS, "db")
        site.api.objects[CLUSTERS.path][0]["spec"] = {"instances": 1}

    monkeypatch.setattr("drkit.sources.postgres.restore.cnpg_step.create_cluster", create_without_an_operator)
    poolers = resource("poolers", "Pooler", CLUSTERS.group)
    site.api.resources.append(poolers)
    site.api.stale["example.com/v1"] = "no endpoints"
    create_without_an_operator()
    for name in ("bad", "good"):
        add(site.api, poolers, name)
        site.api.objects[poolers.path][-1]["spec"] = {"cluster": {"name": "db"}, "instances": 2, "pgbouncer": {}}
    with restoring(site) as work:
        site.api.fail("poolers/bad[?]", status=422, times=100, body=b'{"message": "invalid"}')
        work.run("apply")
        work.run(RecreateCluster(cluster=Ref("shop", "db")))
        assert [pooler["metadata"]["name"] for pooler in site.api.objects[poolers.path]] == ["good"]
        work.run("objects")
    [(subject, reason, retry)] = work.unrestored
    assert (subject, reason) == ("Pooler shop/bad", "invalid")
    assert retry.endswith("/bad --allow-data-loss")


def test_status_that_a_live_controller_wrote_is_kept(site: ClusterSite) -> None:
    add(site.api, SEALED, "web")
    live = site.api.objects[SEALED.path][0]
    live.update(spec={"size": 1}, status={"id": "old"})
    with restoring(site, "partial", no_save=True) as work:
        live.update(spec={"size": 2}, status={"id": "new"})
        live["metadata"]["managedFields"] = [{"manager": "operator", "fieldsV1": {"f:status": {}}}]
        work.run("apply")
    [restored] = site.api.objects[SEALED.path]
    assert (restored["spec"], restored["status"]) == ({"size": 1}, {"id": "new"})


def _add_refused_cluster(site: ClusterSite) -> None:
    add(site.api, CLUSTERS, "db")
    site.api.objects[CLUSTERS.path][0]["spec"] = {"instances": 1}
    site.api.fail("clusters/db[?]", status=422, times=100, body=b'{"message": "invalid"}')


def test_refused_cluster_is_named_with_its_databases(site: ClusterSite) -> None:
    _add_refused_cluster(site)
    load = LoadDatabase(cluster=Ref("shop", "db"), database="orders", source="database/shop/db/orders")
    with restoring(site, steps=(load,)) as work:
        work.run("apply")
        work.run(RecreateCluster(cluster=Ref("shop", "db")))
        (database,) = work.unrestored
        for step_class in DatabaseStep.__subclasses__():
            assert work.run(step_class.model_validate(dict(load))).skipped
        work.run("owners")
        work.run("objects")
    assert database[:2] == ("database/shop/db/orders", "Cluster shop/db was refused: invalid")
    assert database[2].endswith(", then: drkit restore --to new --only database/shop/db/orders")


def test_cluster_of_a_given_up_database_gets_one_try(site: ClusterSite) -> None:
    _add_refused_cluster(site)
    load = LoadDatabase(cluster=Ref("shop", "db"), database="orders", source="database/shop/db/orders")
    for is_retry, reason in ((False, "Cluster shop/db was refused: invalid"), (True, "given up with --give-up")):
        with restoring(site, steps=(load,), give_up=(load.source,), switch_off=True) as work:
            work.run(RecreateCluster(cluster=Ref("shop", "db")), is_retry=is_retry)
        assert [item[:2] for item in work.unrestored] == [(load.source, reason)]


def test_refused_cluster_stops_a_switch_off(site: ClusterSite) -> None:
    _add_refused_cluster(site)
    with restoring(site, switch_off=True) as work, pytest.raises(RestoreFailed, match="invalid"):
        work.run(RecreateCluster(cluster=Ref("shop", "db")))


def test_claim_that_missed_its_data_is_not_created_empty_at_the_end(site: ClusterSite) -> None:
    claims = resource("persistentvolumeclaims", "PersistentVolumeClaim")
    add(site.api, claims, "data")
    with restoring(site) as work:
        work.context.plan.pending.claims.append(Ref("shop", "data"))
        site.api.fail("claims/data[?]", status=422, body=b'{"message": "invalid"}')
        work.run("apply")
        work.run("objects")
    assert not site.api.objects.get(claims.path)
    assert [item[:2] for item in work.unrestored] == [("PersistentVolumeClaim shop/data", "invalid")]


def test_only_a_job_with_a_ttl_may_disappear(site: ClusterSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.sources.objects.restore.steps._COMPLETE_SECONDS", 0.0)
    jobs = resource("jobs", "Job", "batch")
    site.api.resources.append(jobs)
    for name, spec in {"brief": {"ttlSecondsAfterFinished": 0}, "lost": {}}.items():
        add(site.api, CONFIG_MAPS, name, add(site.api, jobs, name, uid=name))
        site.api.objects[jobs.path][-1]["spec"] = spec
    with restoring(site) as work:
        work.run("apply")
        site.api.objects |= {jobs.path: [], CONFIG_MAPS.path: []}
        work.run("objects")
    assert [item[0] for item in work.unrestored] == ["ConfigMap shop/lost", "Job shop/lost"]
