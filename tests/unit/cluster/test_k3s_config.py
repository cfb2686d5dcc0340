"""Tests for reading k3s settings from a server's files and detecting its datastore."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.cluster import k3s
from drkit.cluster.k3s import CONFIG, DatastoreType, K3sSettings, parse_settings
from drkit.cluster.nodes.datastore_type import K3sServerInspection, detect_datastore
from drkit.common.errors import SourceFailed
from drkit.common.redaction import mask

UNIT = "/etc/systemd/system/k3s.service"
BOMB = b"a0: &a0 [x, x]\n" + b"".join(
    b"a%d: &a%d [%s]\n" % (level, level, b", ".join([b"*a%d" % (level - 1)] * 10)) for level in range(1, 9)
)
ENV = "/etc/systemd/system/k3s.service.env"
DROP_INS = "/etc/rancher/k3s/config.yaml.d"


def test_defaults_apply_without_any_files() -> None:
    assert parse_settings({}) == K3sSettings()
    assert parse_settings({}).database_directory == "/var/lib/rancher/k3s/server/db"


def test_precedence_is_command_line_files_environment() -> None:
    files = {
        UNIT: b"[Service]\nEnvironment='K3S_DATA_DIR=/from/unit' X=1\nExecStart=/usr/local/bin/k3s \\\n  server \\\n"
        b"  '--datastore-cafile' '/line/ca' \\\n  --etcd-snapshot-dir=/line/snapshots --cluster-init\n",
        ENV: b"K3S_TOKEN='from env'\nK3S_DATASTORE_CAFILE=/env/ca\nK3S_DATASTORE_KEYFILE=\"/env/key\"\n#K3S_URL=x\n",
        CONFIG: b"datastore-cafile: /file/ca\ndatastore-keyfile: /file/key\ntoken: from-file\nnode-label: [a=b]\n",
        f"{DROP_INS}/10-a.yaml": b"token: from-part\n",
        f"{DROP_INS}/9-b.yaml": b"token: from-last-part\n",
    }

    parsed = parse_settings(files)

    assert parsed == K3sSettings(
        data_directory="/from/unit",
        cafile="/line/ca",
        keyfile="/file/key",
        cluster_init=True,
        token="from-last-part",
        snapshot_directory="/line/snapshots",
    )


def test_systemd_drop_in_overrides_the_unit() -> None:
    files = {
        UNIT: b"ExecStart=/usr/local/bin/k3s server --data-dir /one\n",
        f"{UNIT}.d/override.conf": b"[Service]\nExecStart=\nExecStart=/usr/local/bin/k3s server -d /two/\n",
        "/usr/lib/systemd/system/k3s.service": b"ExecStart=/usr/bin/k3s server --data-dir /zero\n",
    }
    assert parse_settings(files).data_directory == "/two"


def test_custom_configuration_path_is_followed() -> None:
    files = {ENV: b"K3S_CONFIG_FILE=/srv/k3s.yaml\n", CONFIG: b"token: usual\n", "/srv/k3s.yaml": b"token: named\n"}
    assert (parse_settings(files).config, parse_settings(files).token) == ("/srv/k3s.yaml", "named")


def test_agent_settings_come_from_the_agent_unit() -> None:
    files = {"/etc/systemd/system/k3s-agent.service": b"ExecStart=/usr/local/bin/k3s agent --data-dir=/agent\n"}
    assert parse_settings(files, k3s.AGENT_UNIT).data_directory == "/agent"
    assert parse_settings(files).data_directory == k3s.DATA_DIRECTORY


@pytest.mark.parametrize(
    "text",
    [
        BOMB,
        b"node-label: " + b"[" * 100 + b"]" * 100,
        b"node-label:\n" + b"- a=b\n" * 2000,
        b"token: [unclosed\n",
        b"- a list\n",
        b"\xff\xfe\x00",
        b"token: !!int ''\n",
    ],
    ids=["aliases", "deep", "long", "open", "list", "no-text", "no-integer"],
)
def test_hostile_configuration_is_rejected(text: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.common.safe_yaml.MAX_VALUES", 1000)
    with pytest.raises(SourceFailed, match=CONFIG):
        parse_settings({CONFIG: text})


def test_ordinary_aliases_are_accepted() -> None:
    assert parse_settings({CONFIG: b"node-ip: &n a\ntoken: *n\n"}).token == "a"


def test_token_and_datastore_password_are_hidden() -> None:
    parsed = parse_settings({CONFIG: b"token: tok-12345\ndatastore-endpoint: postgres://u:pass-67890@h/db\n"})
    assert "tok-12345" not in repr(parsed)
    assert "pass-67890" not in repr(parsed)
    assert mask("output: tok-12345") == "output: ***"


def datastore_files(
    *, etcd: bool = False, sqlite: bool = False, configured: K3sSettings | None = None
) -> K3sServerInspection:
    return K3sServerInspection(configured or K3sSettings(), has_etcd=etcd, has_sqlite=sqlite, version="v1.34.4+k3s1")


POSTGRES = K3sSettings(endpoint="postgres://k3s@db/kine")


@pytest.mark.parametrize(
    ("inspection", "kind"),
    [
        (datastore_files(sqlite=True), DatastoreType.SQLITE),
        (datastore_files(etcd=True), DatastoreType.EMBEDDED_ETCD),
        (datastore_files(etcd=True, sqlite=True, configured=POSTGRES), DatastoreType.EMBEDDED_ETCD),
        (datastore_files(configured=POSTGRES, sqlite=True), DatastoreType.POSTGRESQL),
        (datastore_files(configured=replace(POSTGRES, endpoint="postgresql://db/kine")), DatastoreType.POSTGRESQL),
        (
            datastore_files(configured=K3sSettings(endpoint="https://a:2379,https://b:2379")),
            DatastoreType.EXTERNAL_ETCD,
        ),
    ],
)
def test_detected_datastore_is_the_one_k3s_uses(inspection: K3sServerInspection, kind: DatastoreType) -> None:
    """An etcd database on disk takes precedence over any setting."""
    assert detect_datastore(inspection) is kind


@pytest.mark.parametrize(
    ("inspection", "message"),
    [
        (datastore_files(), "no datastore found in /var/lib/rancher/k3s/server/db"),
        (datastore_files(sqlite=True, configured=K3sSettings(cluster_init=True)), "configured for etcd"),
        (datastore_files(configured=K3sSettings(server="https://first:6443")), "configured for etcd"),
        (
            datastore_files(sqlite=True, configured=K3sSettings(endpoint="mysql://u:p@tcp(db)/k")),
            "mysql is not supported",
        ),
        (datastore_files(configured=K3sSettings(endpoint="nats://x")), "nats is not supported"),
        (datastore_files(configured=K3sSettings(endpoint="nonsense")), "not supported"),
    ],
)
def test_missing_or_unsupported_datastore_is_an_error(inspection: K3sServerInspection, message: str) -> None:
    with pytest.raises(SourceFailed, match=message):
        detect_datastore(inspection)


@pytest.mark.parametrize(
    "token", ["secret", "K10" + "a" * 64 + "::server:secret", " K10" + "b" * 64 + "::node:secret\n"]
)
def test_bootstrap_key_is_derived_from_the_token_secret(token: str) -> None:
    assert replace(datastore_files(), token=token).bootstrap_key == "/bootstrap/2bb80d537b1d"
    assert datastore_files().bootstrap_key == ""
