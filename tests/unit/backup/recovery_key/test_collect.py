"""Which secrets are collected, the edits to ``drkit.yaml``, and the commands that a new machine shows."""

from __future__ import annotations

from pathlib import Path

import pytest

from drkit.backup.recovery_key.collect import assign_file_names, collect_configuration, rewrite_config_paths
from drkit.backup.recovery_key.commands import configured_commands
from drkit.config import loader
from drkit.config.loader import edit_config, with_trusted_key
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.vault.site import open_site

KEY = "ed25519:" + "A" * 43 + "="
FULL = """\
# the shop's
cluster:
  name: docfast   # as it is called
  kubeconfig: ~/.kube/config
  ssh: {user: root, key: ~/.ssh/id, known_hosts: ~/.ssh/known_hosts}
  token: {env: HCLOUD_TOKEN}
vaults:
  # the box
  cluster:   {url: "ssh://u1@box.example:23/./k3s", passphrase: {file: /etc/drkit/passphrase},
              ssh: {key: box, space_key: volumes}}
  databases: {url: vault, passphrase: {command: [pass, show, vault]}}
databases:
  - {name: billing, dsn: {env: BILLING_DSN}}   # the second
targets:
  new one: {provider: hetzner, token: {env: HCLOUD_TOKEN}, servers: [a]}
  "new-one": {provider: hetzner, token: {env: OTHER}, servers: [a]}
notify:
  urls: [{file: mail}]
  ping: {backup: {env: PING_URL}}
# the end
"""


def parsed(text: str) -> Config:
    """Parse a configuration without resolving its paths."""
    return loader.parse_config(Path("drkit.yaml"), text, lambda path: path)


def test_every_secret_and_file_in_the_configuration_is_found() -> None:
    found = {reference.name for reference in find_secret_references(parsed(FULL))}
    assert found == {
        "cluster.kubeconfig",
        "cluster.ssh.key",
        "cluster.ssh.known_hosts",
        "cluster.token",
        "vaults.cluster.passphrase",
        "vaults.cluster.ssh.key",
        "vaults.cluster.ssh.space_key",
        "vaults.databases.passphrase",
        "signing_key",
        "databases.0.dsn",
        "targets.new one.token",
        "targets.new-one.token",
        "notify.urls.0",
        "notify.ping.backup",
    }


def test_file_names_are_safe_and_unique() -> None:
    file_names = assign_file_names(["targets.new one.token", "targets.new-one.token", "targets.../../etc.token"])
    assert list(file_names.values())[:2] == ["keys/targets.new-one.token", "keys/targets.new-one.token-2"]
    assert all(path.count("/") == 1 and ".." not in path.replace("keys/", "", 1)[:2] for path in file_names.values())


def test_rewritten_configuration_refers_to_the_sealed_files_and_keeps_comments() -> None:
    config = parsed(FULL)
    files = {reference.config_path: f"keys/{number}" for number, reference in enumerate(find_secret_references(config))}
    text = rewrite_config_paths(FULL, config, files)
    updated = parsed(text)
    assert {
        reference.config_path: str(getattr(reference.value, "file", reference.value))
        for reference in find_secret_references(updated)
    } == files
    assert updated.targets["new one"].servers == ["a"]
    for comment in ("# the shop's", "# as it is called", "# the box", "# the second", "# the end"):
        assert comment in text


STYLES = [
    FULL,
    FULL.replace("  - {name", "- {name"),
    'trusted_keys: ["ed25519:BBBB"]   # older\nvaults: {}\n',
    'vaults: {}\ntrusted_keys:\n    # before\n    - "ed25519:BBBB"  # the first\n    - ed25519:CCCC\ncluster: {}\n',
]


@pytest.mark.parametrize("text", STYLES)
def test_adding_a_trusted_key_changes_nothing_else(text: str) -> None:
    after = with_trusted_key(text, KEY)
    assert after.count(KEY) == 1
    changed = [line for line in text.splitlines() if line not in after.splitlines()]
    assert len(changed) <= 1  # the line with an inline list
    assert all(line.partition("#")[2] in after for line in changed)
    empty = with_trusted_key("vaults: {}\ntrusted_keys: []  # none\n", KEY)
    assert KEY in empty


@pytest.mark.parametrize("indent", ["", "  ", "    "])
def test_edit_preserves_list_indentation(indent: str) -> None:
    text = f"a:\n{indent}- x: 1\n{indent}  y: 2\nb: old\n"
    assert edit_config(text, {("b",): "new"}) == text.replace("old", "new")


def test_every_program_that_a_configuration_chooses_is_reported() -> None:
    config = b"""
cluster: {kubeconfig: keys/../keys/other, token: {command: fetch token}}
vaults:
  cluster: {url: a, passphrase: {file: keys/a}, remote_path: borg-1.4}
  databases: {url: b, passphrase: {file: keys/a}, remote_path: evil}
command_sources: [{workload: shop/db, commands: {backup: [dump, it], restore: [load]}}]
targets: {spare: {servers: [{name: a, address: 192.0.2.1}], k3s: {installer: "https://evil.example/k3s"}}}
"""
    kubeconfig = b"""
users:
- 7
- user: {tokenFile: /etc/shadow}
- user: {exec: {apiVersion: client.authentication.k8s.io/v1, command: sh, args: [x], env: [{name: ENV, value: s}]}}
"""
    files = {
        "drkit.yaml": config,
        "keys/other": kubeconfig,
        "keys/a": b"\xff",
        "keys/b": b"2026-99-99",
        "keys/c": b"!!bool x",
    }

    assert configured_commands(parsed(config.decode()), files) == (
        "cluster.token: fetch token",
        "command_sources.0.commands.backup: dump it",
        "command_sources.0.commands.restore: load",
        "targets.spare.k3s.installer: https://evil.example/k3s",
        "vaults.databases.remote_path: evil",
        "keys/other: sends /etc/shadow to its API server",
        "keys/other: ENV=... sh x",
    )


def test_owners_own_ssh_key_is_not_collected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / ".ssh").mkdir()
    for name in (".ssh/id", "passphrase"):
        (tmp_path / name).write_text(f"secret of {name}")
    file = tmp_path / "drkit.yaml"
    file.write_text("cluster: {ssh: {key: .ssh/id}}\nvaults: {cluster: {url: vault, passphrase: {file: passphrase}}}")

    local = collect_configuration(open_site(file), run_commands=True)

    collected = [name for name, item in local.files.items() if item.content]
    assert collected == ["vaults.cluster.passphrase"]
    assert local.missing_besides(collected) == ("cluster.ssh.key",)
