"""The audit compares each worker's token with the k3s server's, wherever the installer has put it."""

from collections.abc import Sequence
from fnmatch import fnmatch

import pytest

from drkit.availability.audit import worker_tokens
from drkit.availability.audit.snapshot import TOKENS
from drkit.cluster import k3s
from drkit.cluster.nodes import k3s_settings
from drkit.cluster.nodes.base import Node
from drkit.config.sections import ClusterConfig
from tests.support.audit.reference_cluster import hardened

FULL_TOKEN = "K10abc::server:of-the-server"
ENVIRONMENT = "/etc/systemd/system/k3s-agent.service.env"
UNIT = {"/etc/systemd/system/k3s-agent.service": f"[Service]\nEnvironmentFile=-{ENVIRONMENT}\nExecStart=k3s agent\n"}
AGENT_TOKEN = {k3s.CONFIG: "token: K10abc::node:of-the-agents"}


@pytest.mark.parametrize(
    ("files", "holders"),
    [
        pytest.param({**UNIT, ENVIRONMENT: "K3S_TOKEN='of-the-server'"}, ("k3s-w1",), id="hetzner-k3s"),
        pytest.param({k3s.CONFIG: '"token": "of-the-server"'}, ("k3s-w1",), id="kube-hetzner"),
        pytest.param({k3s.CONFIG: "token-file: /token", "/token": FULL_TOKEN}, ("k3s-w1",), id="file"),
        pytest.param(AGENT_TOKEN, (), id="agent token"),
        pytest.param({}, None, id="unknown"),
    ],
)
def test_worker_with_the_server_token_is_found(
    files: dict[str, str], holders: tuple[str, ...] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers = {"k3s-w1": files, "k3s-w2": AGENT_TOKEN}
    on_servers = {f"{k3s.DATA_DIRECTORY}/server/token": f"{FULL_TOKEN}\n"}

    def read(node: Node, patterns: Sequence[str]) -> dict[str, bytes]:
        disk = workers.get(node.name, on_servers)
        return {path: text.encode() for path, text in disk.items() if any(fnmatch(path, glob) for glob in patterns)}

    for module in (k3s_settings, worker_tokens):
        monkeypatch.setattr(module, "read_matching_files", read)

    snapshot = worker_tokens.with_worker_tokens(hardened(), ClusterConfig())

    assert (None if TOKENS in snapshot.unknown else snapshot.workers_with_server_token) == holders
