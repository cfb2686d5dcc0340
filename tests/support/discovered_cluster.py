"""What ``drkit init`` discovers in the reference cluster."""

from __future__ import annotations

from pathlib import Path

from drkit.common.values import Ref
from drkit.setup.discover import DiscoveredCluster, ProbedUrl, SshLogin
from drkit.setup.hetzner_project import DiscoveredProject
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
    health_urls=(ProbedUrl("https://docfast.example/", healthy=True, message="HTTP 200"),),
    project=DiscoveredProject("cax11", "nbg1", "debian-12", "k3s-lb", "192.0.2.20", "k3s-net"),
    vault="ssh://u1-sub1@box.example:23/./k3s",
)
