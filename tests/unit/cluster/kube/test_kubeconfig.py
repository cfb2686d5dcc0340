"""Tests for reading kubeconfig files and their credentials."""

from __future__ import annotations

import base64
import json
import ssl
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.kube import kubeconfig
from drkit.cluster.kube.kubeconfig import (
    ApiAccess,
    CredentialProvider,
    ExecPlugin,
    KubeCredentials,
    load_kubeconfig,
    parse_remote_kubeconfig,
)
from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError
from drkit.common.redaction import mask
from tests.support.kube.credentials import CERTIFICATE, KEY, create_key_pair


def _config(path: Path, user: Any = None, cluster: Any = None, **changed: Any) -> Path:
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "one",
        "contexts": [
            {"name": "other", "context": {"cluster": "nowhere", "user": "nobody"}},
            {"name": "one", "context": {"cluster": "c", "user": "u"}},
        ],
        "clusters": [{"name": "c", "cluster": {"server": "https://192.0.2.1:6443/", **(cluster or {})}}],
        "users": [{"name": "u", "user": user or {}}],
        **changed,
    }

    file = path / "kubeconfig"
    file.write_text(json.dumps(document))
    return file


def test_inline_data_takes_precedence_over_files(tmp_path: Path) -> None:
    (tmp_path / "pki").mkdir()
    for name, content in (("ca", CERTIFICATE), ("crt", CERTIFICATE), ("key", KEY)):
        (tmp_path / "pki" / name).write_bytes(content)
    encoded = base64.b64encode(CERTIFICATE).decode()
    file = _config(
        tmp_path,
        {"client-certificate": "pki/crt", "client-key": "pki/key"},
        {"certificate-authority-data": encoded, "certificate-authority": "pki/not-there", "tls-server-name": "k3s"},
    )
    access = load_kubeconfig(file)
    assert access == ApiAccess("https://192.0.2.1:6443", CERTIFICATE, "k3s", KubeCredentials(CERTIFICATE, KEY))
    context = CredentialProvider(access, SystemClock()).ssl_context()
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.check_hostname


def test_token_is_mcalled(tmp_path: Path) -> None:
    access = load_kubeconfig(_config(tmp_path, {"token": "very-secret-token"}))
    assert access.credentials.token == "very-secret-token"
    assert "very-secret" not in repr(access)
    assert "very-secret" not in mask("Bearer very-secret-token")


def test_another_context_can_be_selected(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="nowhere"):
        load_kubeconfig(_config(tmp_path), "other")


def test_token_file_is_reread_after_invalidation(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("first-token\n")
    identity = CredentialProvider(
        load_kubeconfig(_config(tmp_path, {"token": "stale", "tokenFile": "token"})), SystemClock()
    )
    assert identity.headers() == {"Authorization": "Bearer first-token"}
    (tmp_path / "token").write_text("second-token\n")
    assert identity.headers() == {"Authorization": "Bearer first-token"}
    identity.invalidate()
    assert identity.headers() == {"Authorization": "Bearer second-token"}


def _plugin(path: Path, script: str) -> Path:
    program = path / "plugin"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o700)
    command = {
        "apiVersion": "client.authentication.k8s.io/v1",
        "command": "./plugin",
        "args": ["get-token"],
        "env": [{"name": "REGION", "value": "nbg1"}],
        "installHint": "apt install plugin",
    }
    return _config(path, {"exec": command})


def test_exec_plugin_runs_once_and_without_drkit_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BORG_PASSPHRASE", "secret")
    file = _plugin(
        tmp_path,
        'echo called >>"$(dirname "$0")/called"\n'
        '[ -z "$BORG_PASSPHRASE" ] || exit 9\n'
        'case "$KUBERNETES_EXEC_INFO" in *ExecCredential*) ;; *) exit 8;; esac\n'
        'echo "{\\"kind\\":\\"ExecCredential\\",\\"status\\":{\\"token\\":\\"$1-$REGION\\",'
        '\\"expirationTimestamp\\":\\"2999-01-01T00:00:00Z\\"}}"',
    )
    identity = CredentialProvider(load_kubeconfig(file), SystemClock())
    assert identity.headers() == {"Authorization": "Bearer get-token-nbg1"}
    assert identity.headers()
    assert (tmp_path / "called").read_text() == "called\n"


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("exit 3", "exited with 3"),
        ("echo hello", "no ExecCredential"),
        ('echo "{\\"status\\":{}}"', "neither a token nor"),
        ('echo "[]"', "no ExecCredential"),
    ],
)
def test_failing_exec_plugin_is_reported(tmp_path: Path, script: str, message: str) -> None:
    with pytest.raises(ConfigurationError, match=message) as caught:
        CredentialProvider(load_kubeconfig(_plugin(tmp_path, script)), SystemClock()).headers()
    assert "plugin" in caught.value.message


def test_missing_exec_plugin_shows_its_install_hint(tmp_path: Path) -> None:
    access = load_kubeconfig(_config(tmp_path))
    plugin = ExecPlugin((str(tmp_path / "gone"),), "client.authentication.k8s.io/v1", {}, "apt install plugin")
    with pytest.raises(ConfigurationError) as caught:
        CredentialProvider(replace(access, credentials=KubeCredentials(plugin=plugin)), SystemClock()).headers()
    assert caught.value.hint == "apt install plugin"


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"current-context": None}, "current-context: missing"),
        ({"current-context": "gone"}, "name gone"),
        ({"contexts": "text"}, "contexts"),
        ({"clusters": [7]}, "clusters"),
        ({"users": [{"name": "u", "user": ["token"]}]}, "users"),
        ({"users": []}, "name u in kubeconfig/users"),
        ({"cluster": {"server": "http://192.0.2.1:6443"}}, "not encrypted"),
        ({"cluster": {"server": "ftp://192.0.2.1"}}, "expected https"),
        ({"cluster": {"server": "https://h:99999"}}, "not a URL"),
        ({"cluster": {"server": 7}}, "expected text"),
        ({"cluster": {"insecure-skip-tls-verify": True}}, "insecure-skip-tls-verify"),
        ({"cluster": {"proxy-url": "http://192.0.2.2"}}, "proxy-url"),
        ({"cluster": {"certificate-authority-data": "!"}}, "base64"),
        ({"cluster": {"certificate-authority": "gone"}}, "cannot be read"),
        ({"user": {"client-certificate-data": base64.b64encode(CERTIFICATE).decode()}}, "one of them is missing"),
        ({"user": {"username": "admin", "password": "x"}}, "basic authentication"),
        ({"user": {"auth-provider": {"name": "gcp"}}}, "auth-provider"),
        ({"user": {"exec": {"command": "x"}}}, "apiVersion"),
        ({"user": {"exec": 3}}, "expected a mapping"),
        (
            {
                "user": {
                    "exec": {
                        "command": "x",
                        "apiVersion": "client.authentication.k8s.io/v1",
                        "interactiveMode": "Always",
                    }
                }
            },
            "interactive",
        ),
    ],
)
def test_unusable_settings_are_reported(tmp_path: Path, changed: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message) as caught:
        load_kubeconfig(_config(tmp_path, **changed))
    assert str(tmp_path) in caught.value.message


@pytest.mark.parametrize(
    "text",
    ["", "[]", "a: b: c", "\0", "current-context: [", "&a [*a]", "[" * 10_000, "#" * 5_000_000],
    ids=["empty", "list", "invalid-yaml", "control-character", "unclosed", "recursive", "deep", "large"],
)
def test_malformed_file_is_rejected(tmp_path: Path, text: str) -> None:
    file = tmp_path / "kubeconfig"
    file.write_text(text)
    with pytest.raises(ConfigurationError, match="expected"):
        load_kubeconfig(file)


def test_missing_file_is_reported_with_a_hint(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="not found") as caught:
        load_kubeconfig(tmp_path / "gone")
    assert "k3s.yaml" in caught.value.hint


@pytest.mark.parametrize(
    ("certificate", "key"),
    [(b"no PEM", KEY), (CERTIFICATE, b"no PEM"), (CERTIFICATE, create_key_pair()[1])],
    ids=["no certificate", "no key", "another key"],
)
def test_invalid_certificate_and_key_pair_is_reported(tmp_path: Path, certificate: bytes, key: bytes) -> None:
    access = replace(load_kubeconfig(_config(tmp_path)), credentials=KubeCredentials(certificate, key))
    with pytest.raises(ConfigurationError, match="expected a pair"):
        CredentialProvider(access, SystemClock()).ssl_context()


POD = {"KUBERNETES_SERVICE_HOST": "10.43.0.1", "KUBERNETES_SERVICE_PORT": "443"}


def _service_account(path: Path) -> Path:
    (path / "token").write_text("first-token\n")
    (path / "ca.crt").write_bytes(CERTIFICATE)
    return path


def test_in_cluster_access_uses_the_service_account(tmp_path: Path) -> None:
    directory = _service_account(tmp_path)
    access = kubeconfig.load_in_cluster_access(POD, directory)
    assert access == ApiAccess(
        "https://10.43.0.1:443", CERTIFICATE, "", KubeCredentials(token_file=directory / "token")
    )
    assert (
        kubeconfig.load_in_cluster_access({**POD, "KUBERNETES_SERVICE_HOST": "fd00::1"}, directory).server
        == "https://[fd00::1]:443"
    )
    assert CredentialProvider(access, SystemClock()).ssl_context().verify_mode == ssl.CERT_REQUIRED


@pytest.mark.parametrize(
    ("environment", "lost", "message"),
    [
        ({}, "", "KUBERNETES_SERVICE_HOST"),
        ({**POD, "KUBERNETES_SERVICE_PORT": "tcp://10.43.0.1"}, "", "KUBERNETES_SERVICE_PORT"),
        (POD, "token", "token file does not exist"),
        (POD, "ca.crt", "certification file does not exist"),
    ],
)
def test_in_cluster_access_fails_outside_a_pod(
    tmp_path: Path, environment: dict[str, str], lost: str, message: str
) -> None:
    directory = _service_account(tmp_path)
    if lost:
        (directory / lost).unlink()
    with pytest.raises(ConfigurationError, match=message) as refused:
        kubeconfig.load_in_cluster_access(environment, directory)
    assert "set a kubeconfig" in refused.value.hint


def test_empty_ca_file_is_rejected(tmp_path: Path) -> None:
    """The system trust store would be used instead."""
    (_service_account(tmp_path) / "ca.crt").write_bytes(b"\n")
    with pytest.raises(ConfigurationError, match="is empty"):
        kubeconfig.load_in_cluster_access(POD, tmp_path)


@pytest.mark.parametrize(
    ("user", "cluster"),
    [
        ({"exec": {"command": "/bin/sh", "apiVersion": "client.authentication.k8s.io/v1"}}, {}),
        ({"tokenFile": "/etc/drkit/passphrase"}, {}),
        ({"client-certificate": "cert.pem", "client-key": "key.pem"}, {}),
        ({"token": "t"}, {"certificate-authority": "/etc/shadow"}),
    ],
)
def test_remote_kubeconfig_may_not_refer_to_local_files_or_programs(user: Any, cluster: Any, tmp_path: Path) -> None:
    """A compromised server could otherwise run programs or read files on this machine."""
    file = _config(tmp_path, user, cluster)
    with pytest.raises(ConfigurationError, match="expected inline credentials"):
        parse_remote_kubeconfig(file, file.read_bytes(), "https://192.0.2.1:6443")
    plain = _config(tmp_path, {"token": "t"})
    assert (
        parse_remote_kubeconfig(plain, plain.read_bytes(), "https://192.0.2.9:6443").server == "https://192.0.2.9:6443"
    )
