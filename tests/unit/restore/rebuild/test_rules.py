"""Rules of k3s that a restore has to follow: drop-ins, tokens, ports, upgrades."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.cluster import k3s
from drkit.common.errors import ConfigurationError, PreflightFailed
from drkit.config.loader import load_config
from drkit.config.sections import K3sInstallation
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.node_replacement import OldNode
from tests.support.k3s.rewritten_files import (
    AGENT,
    CONFIG,
    FIRST,
    SERVER,
    TOKEN,
    UNIT,
    effective_config,
    file_text,
    make_old_node,
    rewrite_node,
)


def test_drop_ins_are_read_in_one_order() -> None:
    """Both extensions count, in any case; other files and subdirectories do not."""
    files = {f"{CONFIG}.d/{name}": b"" for name in ("c.YML", "b.yaml", "a.yml", "d.yaml.bak", "old/e.yaml")}
    assert k3s.find_drop_ins(files, CONFIG) == [f"{CONFIG}.d/{name}" for name in ("a.yml", "b.yaml", "c.YML")]


def test_missing_token_files_are_written() -> None:
    """The recovery point holds both tokens, and k3s exits without the files."""
    config = "token-file: /run/secrets/token\nagent-token-file: /srv/agents"
    result = rewrite_node(
        make_old_node("s", "10.0.0.2", config=config, **{f"{SERVER}/agent-token": "K10a::node:for-agents\n"})
    )
    assert (file_text(result, "/run/secrets/token"), file_text(result, "/srv/agents")) == (f"{TOKEN}\n", "for-agents\n")
    assert (
        file_text(rewrite_node(make_old_node("w", "10.0.0.3", config="token-file: /srv/t"), AGENT), "/srv/t")
        == f"{TOKEN}\n"
    )


def test_a_token_from_before_a_rotation_is_replaced() -> None:
    """A server starts only with the token that opens the datastore."""
    result = rewrite_node(
        make_old_node("s", "10.0.0.2", config="token: stale\ntoken-file: /srv/t", **{"/srv/t": "stale"})
    )
    assert effective_config(result).text("token") == file_text(result, "/srv/t").strip() == TOKEN


def test_a_missing_resolver_file_gets_hetzners_resolvers() -> None:
    """Without the file no pod starts."""
    result = rewrite_node(
        make_old_node("w", "10.0.0.3", config="kubelet-arg: [resolv-conf=/etc/k8s-resolv.conf]"), AGENT
    )
    assert file_text(result, "/etc/k8s-resolv.conf") == "nameserver 185.12.64.1\nnameserver 185.12.64.2\n"
    assert any("/etc/k8s-resolv.conf" in note for note in result.notes)


def test_custom_environment_file_is_rewritten() -> None:
    """The first server must not join the old cluster through a variable."""
    node = make_old_node(
        "s", "10.0.0.2", **{UNIT: "EnvironmentFile=-/srv/%N", "/srv/k3s": "K3S_URL=https://a:6443\nA=b\n"}
    )
    assert file_text(rewrite_node(node), "/srv/k3s") == "A=b\n"


@pytest.mark.parametrize("config", ["", "server: https://balancer.example:443"])
def test_nodes_join_at_the_servers_own_port(config: str) -> None:
    """Neither the default nor a load balancer's port leads to the new server."""
    server = make_old_node("s", "10.0.0.2", config="https-listen-port: 7443")
    result = rewrite_node(make_old_node("w", "10.0.0.3", config=config), AGENT, (server, FIRST))
    assert effective_config(result, AGENT).text("server") == "https://10.0.0.11:7443"


def test_upgrade_plan_labels_are_restored_through_the_api() -> None:
    """A node without them is upgraded; in the configuration they would outlive the next upgrade."""
    labels = {"plan.upgrade.cattle.io/agent": "disabled", "plan.upgrade.cattle.io/os": "0a1b"}
    result = rewrite_node(OldNode("w", labels=labels), AGENT)
    assert result.labels == labels
    assert effective_config(result, AGENT).value("node-label") == []


@pytest.mark.parametrize("line", [b"    server: https://127.0.0.1:7443\n", b'{"server": "https://[::1]:7443"}'])
def test_the_api_port_comes_from_the_kubeconfig(line: bytes) -> None:
    """Tunnels and restores follow ``https-listen-port``."""
    assert k3s.api_port(line) == 7443


def installation(directory: Path, settings: str) -> K3sInstallation:
    """Return a target's ``k3s`` settings as they are loaded from a file."""
    file = directory / "drkit.yaml"
    file.write_text("vaults: {cluster: {url: v, passphrase: {env: A}}}\ntargets:\n  new:\n    k3s: " + settings)
    return load_config(file).targets["new"].k3s


@pytest.mark.parametrize("key", ["installer", "binary"])
def test_custom_installation_files_must_exist(key: str, tmp_path: Path) -> None:
    source = installation(tmp_path, f"{{{key}: own}}")
    with pytest.raises(PreflightFailed, match=f"targets.new.k3s.{key}: cannot read"):
        install_k3s.require_install_files("new", source)
    (tmp_path / "own").touch()
    install_k3s.require_install_files("new", source)


@pytest.mark.parametrize(
    "settings",
    ["{mirror: 'https://m.example', binary: k3s}", "{mirror: 'https://u:p@m.example'}", "{installer: 'ftp://m/i.sh'}"],
)
def test_invalid_installation_sources_are_refused(settings: str, tmp_path: Path) -> None:
    """Credentials in a URL would show in the server's process list."""
    with pytest.raises(ConfigurationError, match="k3s"):
        installation(tmp_path, settings)
