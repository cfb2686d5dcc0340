"""The first server of a restored cluster, between its initial and its final start."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, NoReturn, cast

import pytest

from drkit.cluster import k3s
from drkit.cluster.kube.client import connect
from drkit.common.errors import KubeUnreachable
from drkit.restore.plan.cluster_plan import REMOVE_STALE_OBJECTS
from drkit.sources.k3s.restore.node_steps import NodeSteps
from drkit.sources.k3s.restore.stale_objects import NODES
from drkit.steps.executor import StepCall
from drkit.steps.step_graph import PendingDataDetails, Step
from tests.support.kube.api_server import memory_api


def test_retried_step_restarts_k3s_in_case_the_server_rebooted(monkeypatch: pytest.MonkeyPatch) -> None:
    """k3s does not start at boot until the cluster is fully restored."""
    started: list[str] = []
    monkeypatch.setattr("drkit.sources.k3s.restore.node_steps.start_api_only", lambda node, _: started.append(node))

    def unreachable(_: StepCall) -> NoReturn:
        raise KubeUnreachable("no response")

    machines = SimpleNamespace(first="k3s-1", node=lambda name, _: name)
    setups = SimpleNamespace(for_node=lambda *_: SimpleNamespace(settings=None))
    new = SimpleNamespace(api=unreachable)
    startup = NodeSteps(cast("Any", None), cast("Any", machines), cast("Any", setups), cast("Any", new))
    step = Step("remove-stale-objects", REMOVE_STALE_OBJECTS, "", (), PendingDataDetails())
    for resumed in (False, True):
        call = StepCall(step, cast("Any", None), is_retry=resumed, results={}, task=cast("Any", None))
        with pytest.raises(KubeUnreachable):
            startup.actions()[REMOVE_STALE_OBJECTS].run(call)
    assert started == ["k3s-1"]


def test_kubeconfig_note_has_a_valid_ipv6_url() -> None:
    notes: list[str] = []
    server = SimpleNamespace(name="k3s-1", address="2001:db8::1")
    setup = SimpleNamespace(labels={}, kubeconfig=k3s.KUBECONFIG, settings=k3s.K3sSettings(api_port=7443))
    machines: Any = SimpleNamespace(
        first="k3s-1", planned=["k3s-1"], machine=lambda *_: server, server=lambda *_: server
    )
    setups: Any = SimpleNamespace(for_node=lambda *_: setup, cni_comes_from_manifests=lambda _: False)
    with memory_api() as api_server:
        api_server.resources = [NODES]
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}
        api_server.put(NODES, {"metadata": {"name": "k3s-1"}, "status": ready})
        admin: Any = SimpleNamespace(api=lambda _: connect(api_server.access))
        NodeSteps(cast("Any", None), machines, setups, admin)._set_labels(
            cast("Any", SimpleNamespace(note=notes.append))
        )
    assert notes[0].endswith("https://[2001:db8::1]:7443")
