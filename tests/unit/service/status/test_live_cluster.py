"""``drkit status``: what has happened to the storage since the last backup."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.common.findings import Finding
from drkit.service.status.assess import assess_status
from drkit.service.status.live_cluster import _check_storage
from drkit.sources.inventory.run import record_inventory
from tests.support.builders import NOON, failed, point, source
from tests.support.kube.inventory_objects import claim, discovery, thing
from tests.support.monitor.facts import HOUR, make_facts


def check_volume_on(hostname: str) -> list[Finding]:
    """Return the findings for a cluster whose only node has the name ``w1.example`` and the hostname ``w1``."""
    term = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [hostname]}]}
    spec = {
        "claimRef": {"namespace": "shop", "name": "data"},
        "local": {"path": "/storage/data"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    call = discovery(
        claim("shop/data"),
        thing("PersistentVolume", "pv-data", spec=spec),
        thing("Node", "w1.example", labels={HOSTNAME_LABEL: "w1"}),
    )

    record_inventory(call)
    return list(_check_storage(call.require_api("the test"), call.config))


@pytest.mark.parametrize("hostname", ["w1", "w1.example"])
def test_volume_on_an_existing_node_is_no_risk(hostname: str) -> None:
    assert check_volume_on(hostname) == []


def test_volume_on_a_deleted_node_needs_an_undo_and_no_backup() -> None:
    older = point(NOON - HOUR, [source("volumes/shop/data")], verified="restored")
    facts = make_facts(point(NOON, [failed("volumes/shop/data"), source()]), older)

    status = assess_status(replace(facts, live_cluster=tuple(check_volume_on("w2"))))

    (finding,) = [finding for finding in status.findings if finding.subject == "source/volumes/shop/data"]
    assert finding.message == "the volume shop/data is on w2, which is no longer a node of the cluster"
    assert finding.hint.startswith("drkit undo volumes/shop/data")


def test_deleted_claim_that_a_pod_still_holds_is_a_risk() -> None:
    held = claim("shop/data")
    call = discovery(held)
    record_inventory(call)
    held["metadata"]["deletionTimestamp"] = "2026-03-01T12:00:00Z"

    (finding,) = _check_storage(discovery(held).require_api("the test"), call.config)

    assert finding.message == "the claim shop/data is being deleted, and will be gone when its pod stops"
    assert finding.hint.startswith("drkit undo manifests/shop/PersistentVolumeClaim/data")
