"""The shipped RBAC files grant the permissions that drkit needs, and no dangerous ones."""

from __future__ import annotations

import pytest

from drkit.availability.drill.cluster_watcher import WATCHED_KINDS
from drkit.availability.drill.snapshot import SNAPSHOT_VIEWS
from drkit.cluster import lease
from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from drkit.cluster.kube.client import connect
from tests.support.kube.api_permissions import covers, required_permission
from tests.support.kube.api_server import memory_api
from tests.support.kube.proxies import PROXIES

FILES = (access_review.READ_RBAC_FILE, access_review.DATABASES_RBAC_FILE, access_review.DRILLS_RBAC_FILE)
DISRUPTIVE = (
    ApiPermission("delete", "", "pods", "web"),
    ApiPermission("create", "", "pods/eviction", "web"),
    ApiPermission("patch", "", "nodes"),
)


@pytest.mark.parametrize("path", [view.resource.path for view in SNAPSHOT_VIEWS])
def test_drill_role_can_list_every_snapshot_kind(path: str) -> None:
    assert covers(access_review.load_permissions(access_review.DRILLS_RBAC_FILE), required_permission("GET", path))


@pytest.mark.parametrize("kind", WATCHED_KINDS)
def test_drill_role_can_watch_every_recorded_kind(kind: str) -> None:
    path = WATCHED_KINDS[kind].resource.path
    assert covers(access_review.load_permissions(access_review.DRILLS_RBAC_FILE), required_permission("GET", path))
    assert covers(
        access_review.load_permissions(access_review.DRILLS_RBAC_FILE),
        required_permission("GET", f"{path}?watch=true"),
    )


@pytest.mark.parametrize("permission", DISRUPTIVE, ids=str)
def test_only_the_drill_role_has_disruptive_permissions(permission: ApiPermission) -> None:
    assert covers(access_review.load_permissions(access_review.DRILLS_RBAC_FILE), permission)
    assert not covers(access_review.load_permissions(access_review.READ_RBAC_FILE), permission)


def test_drill_role_can_take_its_lease_but_not_node_leases() -> None:
    leases = f"/apis/coordination.k8s.io/v1/namespaces/{lease.NAMESPACE}/leases"
    granted = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
    assert covers(granted, required_permission("POST", leases))
    assert covers(granted, required_permission("PATCH", f"{leases}/{lease.NAME}"))
    assert not covers(
        granted, required_permission("PATCH", leases.replace(lease.NAMESPACE, "kube-node-lease") + "/k3s-1")
    )


@pytest.mark.parametrize("permission", PROXIES, ids=str)
def test_read_and_drill_roles_cannot_exec_attach_or_proxy(permission: ApiPermission) -> None:
    assert covers(
        access_review.load_permissions(access_review.READ_RBAC_FILE),
        ApiPermission("list", "of.any", "kind", "kube-system"),
    )
    assert not covers(access_review.load_permissions(access_review.READ_RBAC_FILE), permission)
    assert not covers(access_review.load_permissions(access_review.DRILLS_RBAC_FILE), permission)


@pytest.mark.parametrize("file", FILES)
def test_no_role_can_change_role_bindings_or_secrets(file: str) -> None:
    granted = access_review.load_permissions(file)
    assert granted
    for verb in ("create", "update", "patch", "delete", "escalate", "bind", "impersonate"):
        assert not covers(granted, ApiPermission(verb, "rbac.authorization.k8s.io", "clusterrolebindings"))
        assert not covers(granted, ApiPermission(verb, "", "secrets", "kube-system"))


def test_permission_check_reports_exactly_the_denied_permissions() -> None:
    required = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
    with memory_api() as api:
        assert access_review.missing_permissions(connect(api.access), required) == []
        api.granted = tuple(permission for permission in required if permission.resource != "pods/eviction")
        missing = access_review.missing_permissions(connect(api.access), required)
    assert [str(permission) for permission in missing] == ["create pods/eviction"]
    assert {request.split("?")[0] for request in api.requests} == {f"POST {access_review.ACCESS_REVIEW_PATH}"}
