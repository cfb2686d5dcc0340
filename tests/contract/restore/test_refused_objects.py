"""A refused object does not stop the steps of a restore, and limits come last."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.contract.api_server import CONFIG_MAPS, resource
from tests.contract.restore.test_owner_references import add, restoring, site

if TYPE_CHECKING:
    from tests.contract.cluster_site import ClusterSite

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
        assert not work.run("objects")["equal"]
    retry = "drkit restore --to new --point latest --only manifests/shop/configmaps/bad"
    assert work.unrestored == [("ConfigMap shop/bad", "invalid", retry)]
    assert len(site.api.objects[quotas.path]) == 1


def test_kind_that_the_backup_could_not_read_is_named(site: ClusterSite) -> None:
    site.api.fail("/sealedsecrets", status=403, times=100)
    with restoring(site) as work:
        work.run("apply")
    assert [what for what, _, _ in work.unrestored] == ["the newest state of bitnami.com/v1alpha1/sealedsecrets"]


def test_lost_node_port_makes_a_rebuild_partial(site: ClusterSite) -> None:
    services = resource("services", "Service")
    site.api.resources.append(services)
    add(site.api, services, "web")
    site.api.objects[services.path][0]["spec"] = {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}
    with restoring(site) as work:
        work.run("apply")
        site.api.objects[services.path][0]["spec"]["ports"][0]["nodePort"] = 31000
        work.run("objects")
    assert [item[:2] for item in work.unrestored] == [
        ("fields of core/services shop/web", "spec.ports[0].nodePort changed")
    ]
