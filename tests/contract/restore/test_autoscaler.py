"""The autoscaler's cloud-init gets the new address and token, however its installer has packed it."""

from __future__ import annotations

import base64
import gzip

import pytest

from drkit.cluster import node_pools
from drkit.cluster.kube.client import connect
from drkit.common.errors import KubeRefused
from drkit.restore.rebuild.autoscaler import ReaddressAutoscaler, join_rewriter, readdress, rewrite_nested
from drkit.restore.rebuild.node_setups import NodeSetups
from tests.support.k3s.hetzner_k3s import autoscaler_config, autoscaler_objects, first_boot_script
from tests.support.kube.api_server import CONFIG_MAPS, DEPLOYMENTS, memory_api
from tests.support.restore.step_runner import StepRunner, make_plan

SCRIPT = 'K3S_TOKEN="{}" K3S_URL=https://{}:6443 sh -s - --mirror 10.0.0.22\n'
OLD = SCRIPT.format("K10abc123::server:old-secret", "10.0.0.2")
NEW = SCRIPT.format("new-secret", "10.0.0.3")
REWRITE = join_rewriter({"10.0.0.2": "10.0.0.3", "10.0.0.3": "10.0.0.4"}, {"old-secret": "new-secret"})


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def test_config_map_and_variable_are_rewritten_once() -> None:
    """The first server has got the old address of the second, so another pass would be wrong."""
    config_map, deployment = autoscaler_objects(OLD)
    variable = {"name": "HCLOUD_CLUSTER_CONFIG", "value": encode(autoscaler_config(OLD))}
    deployment["spec"]["template"]["spec"]["containers"][0]["env"].append(variable)

    with memory_api() as server:
        server.add(CONFIG_MAPS, config_map)
        server.add(DEPLOYMENTS, deployment)
        api = connect(server.access)

        for _ in range(2):
            (autoscaler,) = node_pools.find_autoscalers(api)
            assert readdress(api, autoscaler, REWRITE, "restore-1")
        data = api.get(CONFIG_MAPS.object_path("kube-system", "cluster-autoscaler-config"))["data"]
        (autoscaler,) = node_pools.find_autoscalers(api)
        assert not readdress(api, autoscaler, join_rewriter({"10.9.9.9": "10.0.0.4"}, {}), "restore-2")

    assert first_boot_script(data["config.json"]) == NEW
    assert first_boot_script(base64.b64decode(autoscaler.containers[0].env[1].value).decode()) == NEW


def test_cloud_init_in_a_secret_is_encoded_twice() -> None:
    assert rewrite_nested(encode(encode(OLD)), REWRITE) == encode(encode(NEW))


def test_other_content_stays_byte_for_byte() -> None:
    bomb = base64.b64encode(gzip.compress(OLD.encode() * 100_000)).decode()
    for text in ('{ "a":1 }', autoscaler_config("echo 10.0.0.22"), base64.b64encode(bytes(range(256))).decode(), bomb):
        assert rewrite_nested(text, REWRITE) == text


@pytest.mark.timeout(20)
def test_nested_archives_do_not_hold_up_the_restore() -> None:
    """The owner of any namespace can plant a Deployment that looks like the autoscaler."""
    bomb = "x"
    for _ in range(6):
        bomb = base64.b64encode(gzip.compress(f"{bomb} ".encode() * 200)).decode()
    for text in (bomb, '{"a":' * 900 + "1" + "}" * 900):
        assert rewrite_nested(text, REWRITE) == text


def run_step(namespace: str, *, is_refused: bool = False) -> StepRunner:
    with memory_api() as server:
        for kind, obj in zip((CONFIG_MAPS, DEPLOYMENTS), autoscaler_objects(OLD, namespace), strict=True):
            server.add(kind, obj)
        server.fail("configmaps/cluster-autoscaler-config", times=is_refused, status=422)
        runner = StepRunner(make_plan(mode="etcd"), api=connect(server.access))
        runner.share(NodeSetups, join_addresses=lambda: {"10.0.0.2": "10.0.0.3"}, replaced_tokens=lambda: {"a": "b"})
        runner.run(ReaddressAutoscaler())
    return runner


def test_only_the_autoscaler_in_kube_system_can_fail_the_restore() -> None:
    """The API refuses to change an immutable ConfigMap, for example."""
    assert any("was not changed" in text for text in run_step("tenant", is_refused=True).texts("warning"))
    with pytest.raises(KubeRefused):
        run_step("kube-system", is_refused=True)


def test_autoscaler_that_keeps_the_old_token_is_reported() -> None:
    assert any("old token" in text for text in run_step("autoscaler").texts("warning"))
    assert not run_step("kube-system").texts("warning")
