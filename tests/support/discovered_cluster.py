"""What ``drkit init`` discovers in the reference cluster."""

from __future__ import annotations

from pathlib import Path

from drkit.common.values import Ref
from drkit.setup.discover import DiscoveredCluster
from drkit.setup.hetzner_project import DiscoveredProject
from drkit.setup.node_logins import SshLogin
from tests.support.cluster_views import make_node

REFERENCE = DiscoveredCluster(
    name="docfast",
    kubeconfig=Path("/etc/drkit/kubeconfig"),
    login=SshLogin(key=Path("/etc/drkit/ssh-key")),
    machines=(
        make_node("k3s-mgr", ["control-plane"], ["192.0.2.10"]),
        make_node("k3s-w1", [], ["192.0.2.11"]),
    ),
    postgres={Ref("postgres", "main-db"): ("docfast",)},
    project=DiscoveredProject("cax11", "nbg1", "debian-12", "k3s-lb", "192.0.2.20", "k3s-net"),
    vault="ssh://u1-sub1@box.example:23/./k3s",
)
