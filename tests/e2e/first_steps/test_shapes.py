"""The score: ``init``, ``status`` and ``restore --plan`` on twenty shapes, without an edit of ``drkit.yaml``."""

from __future__ import annotations

import pytest

from drkit_lab.cloudflare_api import serve_cloudflare
from tests.support.hollow.hetzner_backend import hollow_hetzner
from tests.support.hollow.owner import init, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork
from tests.support.hollow.shapes import SHAPES, SHOP, ShapedCluster, Storage
from tests.support.site import Site
from tests.support.stages import variants

__all__ = ["network", "owner"]

pytestmark = pytest.mark.hours

HOST_STEPS = {
    Storage.LONGHORN: ("iSCSI", "/var/longhorn"),
    Storage.STATIC_DISK: ("/mnt/disk",),
    Storage.NFS_ON_NODE: ("NFS server",),
    Storage.NAS: ("iSCSI",),
}
"""Without steps that name these, a ready plan would be wrong."""


@pytest.mark.parametrize("name", variants(SHAPES, main=list(SHAPES)[::7], others="release"))
def test_shape_is_ready_or_names_its_manual_steps(owner: Site, network: HollowNetwork, name: str) -> None:
    shape = SHAPES[name]

    with hollow_hetzner(network, lambda _: None) as hetzner, serve_cloudflare() as cloudflare:
        cluster = ShapedCluster(shape, owner, network, hetzner)
        cluster.build(cloudflare)

        init(owner, cluster.server, *cluster.init_options)
        take_key(owner, owner.path)
        status = owner.run("status", expect=None).out
        plan = owner.run("restore", "--to=new-cluster", "--plan", "--json", expect=None).json()["plan"]

    needs_user = bool(shape.manual_steps)
    assert ("k3s: BACKED UP, REBUILD NOT REHEARSED" not in status) is needs_user, status
    assert bool(plan["manual_steps"] or plan["refusals"]) is needs_user
    assert [step for step in shape.manual_steps if step not in status] == [], status

    steps = "\n".join(f"{step['id']}: {step['title']}" for step in plan["steps"])
    assert [text for text in ("default/data", *HOST_STEPS.get(shape.storage, ())) if text not in steps] == [], steps
    assert f"{SHOP} ({shape.entry.value} " in "\n".join(plan["notes"])
