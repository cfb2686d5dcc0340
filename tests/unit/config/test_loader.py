"""Tests for loading ``drkit.yaml`` and reporting errors by file, line and column."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.config_location import find_config
from drkit.common.errors import ConfigurationError
from drkit.config import loader
from drkit.config.sections import CnpgDatabase, DsnDatabase, Secret, VaultConfig
from drkit.config.time_formats import DailyWindow

MINIMAL = """\
vaults:
  databases: {url: vault, passphrase: {env: BORG}}
"""
DOCUMENTED = """\
cluster:
  name: docfast
  kubeconfig: ~/.kube/config
  ssh: {user: root, key: ~/.ssh/id_ed25519, known_hosts: ~/.ssh/known_hosts}
  servers: [{name: k3s-mgr, address: 192.0.2.10}]
vaults:
  cluster:   {url: "ssh://u1-sub1@box.example:23/./k3s-cluster", passphrase: {file: /etc/drkit/passphrase},
              ssh: {key: ~/.ssh/box, known_hosts: ~/.ssh/known_hosts}, remote_path: borg-1.4,
              keep: {daily: 7, weekly: 4}}
  databases: {url: "ssh://u1-sub1@box.example:23/./k3s-db", passphrase: {file: /etc/drkit/passphrase},
              keep: {daily: 7, weekly: 4}}
signing_key: {file: /etc/drkit/signing.key}
databases:
  - {cnpg: postgres/main-db}
  - {name: billing, dsn: {env: BILLING_DSN}}
patches: []
health: [{url: "https://docfast.dev/health"}]
drills: {allow: [], watchdog: null}
notify: {}
targets:
  new-cluster: {provider: hetzner, token: {env: HCLOUD_TOKEN}, location: nbg1, server_type: cax11,
                servers: [k3s-mgr], agents: [k3s-w1, k3s-w2], load_balancer: k3s-lb, dns: [docfast.dev]}
  spare:       {provider: ssh, servers: [{name: s1, address: 198.51.100.7}],
                databases: [{name: billing, dsn: {env: SPARE_DSN}}]}
"""


def _write(directory: Path, text: str) -> Path:
    file = directory / "drkit.yaml"
    file.write_text(text, encoding="utf-8")
    return file


def _load_error(directory: Path, text: str) -> str:
    with pytest.raises(ConfigurationError) as refused:
        loader.load_config(_write(directory, text))
    assert refused.value.exit_code == 4
    return refused.value.message.replace(f"{directory}/", "")


def test_documented_example_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    config = loader.load_config(_write(tmp_path, DOCUMENTED))
    assert config.cluster.name == "docfast"
    assert config.cluster.kubeconfig == Path("/home/me/.kube/config")
    assert config.vaults["cluster"].ssh.key == Path("/home/me/.ssh/box")
    assert config.vaults["cluster"].is_remote
    assert config.vaults["databases"].keep.weekly == 4
    assert [type(database) for database in config.databases] == [CnpgDatabase, DsnDatabase]
    assert config.targets["spare"].databases[0].name == "billing"


def test_drill_settings_and_defaults_are_loaded(tmp_path: Path) -> None:
    drills = loader.load_config(_write(tmp_path, MINIMAL)).drills
    assert (drills.allow, drills.hours) == ([], None)

    text = """\
drills:
  allow: [worker-down]
  watchdog: k3s-w2
  hours: 01:00-05:00 UTC
  provider: hetzner
  token: {file: hcloud}
  address: 192.0.2.40
  database: postgres/main-db
"""
    drills = loader.load_config(_write(tmp_path, MINIMAL + text)).drills
    assert drills.hours == DailyWindow(60, 300)
    assert drills.token is not None
    assert drills.token.file == tmp_path / "hcloud"


def test_relative_paths_resolve_against_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    text = MINIMAL + "signing_key: {file: keys/k}\nstaging: ~/staging\n"
    config = loader.load_config(_write(tmp_path, text))
    assert config.vaults["databases"].url == str(tmp_path / "vault")
    assert config.signing_key.file == tmp_path / "keys/k"
    assert config.staging == Path("/home/me/staging")


@pytest.mark.parametrize(
    ("text", "position", "expected_message"),
    [
        (MINIMAL + "vault: 1\n", "3:1: vault", "unknown key"),
        (MINIMAL + "cluster:\n  nam: x\n", "4:3: cluster.nam", "unknown key"),
        (MINIMAL + "cluster:\n  name: [x]\n", "4:3: cluster.name", "string"),
        (MINIMAL + "fingerprints: all\n", "3:1: fingerprints", "'rows' or 'content'"),
        (MINIMAL + "signing_key: {file: a, env: B}\n", "3:1: signing_key", "exactly one of"),
        (MINIMAL + "trusted_keys: [abc]\n", "3:16: trusted_keys.0", "expected"),
        (MINIMAL + "cluster: {name: a}\ncluster: {name: b}\n", "4:1: cluster", "duplicated key"),
        (MINIMAL + "cluster: {name: a, name: b}\n", "3:20: name", "duplicated key"),
        (MINIMAL + "cluster: [a\n", "4:1", "expected YAML"),
        (MINIMAL + "\tcluster: a\n", "3:1", "expected YAML"),
        ("vaults: {db: {url: v, passphrase: {env: X}}}\n", "1:1", "a source that goes to vault db"),
        (MINIMAL + "cluster: {vaults: [cluster, away]}\n", "1:1", "a vault away under vaults"),
        (MINIMAL + "volumes: [{claim: uploads}]\n", "3:12: volumes.0.claim", "expected"),
        (MINIMAL + "volumes: [{exclude: [a]}]\n", "3:11: volumes.0", "{claim: NAMESPACE/NAME}"),
        (MINIMAL + "volumes: [{claim: a/b, exclude: [./x]}]\n", "3:34: volumes.0.exclude.0", "such as cache"),
        (MINIMAL + "cluster: {vaults: []}\n", "3:11: cluster.vaults", "at least 1"),
        ("vaults: {}\n", "1:1: vaults", "expected"),
        ("cluster: {}\n", "1:1: vaults", "missing"),
        ("vaults:\n  cluster: {url: 'http://x/y', passphrase: {env: X}}\n", "2:13: vaults.cluster.url", "ssh://"),
        ("vaults:\n  cluster: {url: 'ssh://u:p@h/y', passphrase: {env: X}}\n", "2:13", "no password"),
        ("vaults:\n  cluster: {url: v, passphrase: geheim}\n", "2:21: vaults.cluster.passphrase", "expected"),
        (MINIMAL + "cluster: {name: a\x1bb}\n", "3:18", "control character U+001B"),
        (MINIMAL + "drills:\n  hours: 25:00-26:00\n", "4:3: drills.hours", "01:00-05:00"),
        (
            MINIMAL + "drills:\n  hours: 01:00-05:00 Europe/Nowhere\n",
            "4:3: drills.hours",
            "Europe/Nowhere is not known",
        ),
        (MINIMAL + "rehearsal:\n  timeout: a day\n", "4:3: rehearsal.timeout", "26h"),
        (MINIMAL + "drills:\n  provider: hetzner\n", "3:1: drills", "and its token"),
        (MINIMAL + "drills:\n  token: {env: X}\n", "3:1: drills", "provider: hetzner"),
        (MINIMAL + "drills:\n  database: main-db\n", "4:3: drills.database", "expected"),
        ("", "1:1", "expected keys"),
        ("- a\n", "1:1", "expected keys"),
        ("5\n", "1:1", "expected keys"),
    ],
)
def test_error_names_position_and_expectation(tmp_path: Path, text: str, position: str, expected_message: str) -> None:
    message = _load_error(tmp_path, text)
    assert message.startswith(f"drkit.yaml:{position}")
    assert expected_message in message


def test_inline_secret_is_not_repeated_in_the_error(tmp_path: Path) -> None:
    assert "geheim" not in _load_error(tmp_path, "vaults:\n  cluster: {url: v, passphrase: geheim}\n")


def test_all_errors_are_reported_at_once(tmp_path: Path) -> None:
    assert len(_load_error(tmp_path, MINIMAL + "a: 1\nb: 2\n").splitlines()) == 2


def test_duplicate_database_name_is_rejected(tmp_path: Path) -> None:
    """The databases would overwrite each other in every recovery point."""
    entry = "  - {name: a, dsn: {env: X}}\n"
    assert "a appears twice" in _load_error(tmp_path, MINIMAL + "databases:\n" + entry + entry)


def test_alias_bomb_is_rejected(tmp_path: Path) -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{level}: &a{level} [{', '.join([f'*a{level - 1}'] * 10)}]" for level in range(1, 12)]
    assert "alias" in _load_error(tmp_path, "\n".join(lines) + "\n")


def test_ordinary_aliases_are_accepted(tmp_path: Path) -> None:
    text = "vaults:\n  cluster: {url: a, passphrase: &p {env: X}}\n  databases: {url: b, passphrase: *p}\n"
    vaults = loader.load_config(_write(tmp_path, text)).vaults
    assert vaults["databases"].passphrase == vaults["cluster"].passphrase


def test_oversized_file_is_rejected(tmp_path: Path) -> None:
    assert "larger than" in _load_error(tmp_path, "#" * (1024 * 1024 + 1))


_CHAIN = "a0: &a0 [x]\n" + "".join(f"a{level}: &a{level} [*a{level - 1}]\n" for level in range(1, 1000))


@pytest.mark.hours
@pytest.mark.parametrize(
    ("text", "position", "expected_message"),
    [
        ("a: " + "[" * 500_000, "1:36", "32 levels of nesting"),
        ("a: " + "[{b: " * 200_000, "1:", "32 levels of nesting"),
        ("".join(" " * level + "a:\n" for level in range(1000)), "33:", "32 levels of nesting"),
        ("a:\n  " + "- " * 1000, "2:", "32 levels of nesting"),
        ("a: [" + "x," * 500_000, "1:", "50000 values"),
        ("- x\n" * 250_000, "50000:3", "50000 values"),
        (_CHAIN, "1:1", "levels of nesting after expanding aliases"),
    ],
    ids=["lists", "mappings", "lines", "dashes", "one-list", "one-value-a-line", "aliases-in-a-row"],
)
def test_hostile_file_is_rejected_quickly(tmp_path: Path, text: str, position: str, expected_message: str) -> None:
    started = time.thread_time()
    message = _load_error(tmp_path, text)
    assert time.thread_time() - started < 10
    assert message.startswith(f"drkit.yaml:{position}")
    assert expected_message in message


def test_closed_or_quoted_brackets_do_not_count_as_nesting(tmp_path: Path) -> None:
    names = [f"b{number}" for number in range(300)]
    entries = ", ".join(f"{{name: {name}, dsn: {{env: X}}}}" for name in names)
    text = f"# {'[' * 1000}\n{MINIMAL}databases: [{entries}]\nhealth: [{{url: 'https://x/{'[' * 100}'}}]\n"
    assert len(loader.load_config(_write(tmp_path, text)).databases) == len(names)


def test_missing_or_unreadable_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="no such file"):
        loader.load_config(tmp_path / "none.yaml")
    with pytest.raises(ConfigurationError, match="cannot be read"):
        loader.load_config(tmp_path)


def test_binary_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    file.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigurationError, match="UTF-8"):
        loader.load_config(file)


def test_search_order_is_option_working_directory_user_config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    work = tmp_path / "work"
    home = tmp_path / "home"
    (home / "drkit").mkdir(parents=True)
    work.mkdir()
    monkeypatch.chdir(work)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    user_config = _write(home / "drkit", MINIMAL)
    assert find_config(None) == user_config
    _write(work, MINIMAL)
    assert find_config(None) == Path("drkit.yaml")
    assert find_config(user_config) == user_config


_PIECES = [
    "vaults",
    "cluster",
    "databases",
    "name",
    "url",
    ":",
    ": ",
    "\n",
    "\n  ",
    "- ",
    "{",
    "}",
    "[",
    "]",
    "~",
    "5",
    '"',
    "a",
    ", ",
    ">",
    "?",
    "!!int ",
    "%",
    "@",
    "é",
]


@given(st.lists(st.sampled_from(_PIECES), max_size=25).map("".join))
def test_arbitrary_text_raises_an_error_with_a_position(text: str) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        pytest.raises(ConfigurationError, match=r"drkit\.yaml:\d+:\d+: "),
    ):
        loader.load_config(_write(Path(directory), text))


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("me@nas:backups", "ssh://me@nas/./backups"),
        ("me@nas:~/backups", "ssh://me@nas/./backups"),
        ("nas:/srv/backups", "ssh://nas/srv/backups"),
        ("u1@u1.your-storagebox.de:k3s", "ssh://u1@u1.your-storagebox.de:23/./k3s"),
        ("./a:b", "./a:b"),
    ],
)
def test_vault_may_be_written_as_for_scp(address: str, url: str) -> None:
    assert VaultConfig(url=address, passphrase=Secret(env="UNUSED")).url == url


@pytest.mark.parametrize("address", ["me@nas:23/./backups", "me:secret@nas:backups", "me@nas:", "-oX@nas:a", "a::b"])
def test_doubtful_scp_address_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        VaultConfig(url=address, passphrase=Secret(env="UNUSED"))
