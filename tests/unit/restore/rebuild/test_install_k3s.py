"""Tests for preparing a new server to replace a node."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from drkit.cluster.k3s import is_compatible
from drkit.cluster.kube import kubeconfig
from drkit.common.errors import ConfigurationError
from drkit.common.tar import EntryType, read_tar
from drkit.restore.rebuild import install_k3s
from drkit.sources.k3s.file_archive import NodeFile


@pytest.mark.parametrize(
    ("installed", "required", "compatible"),
    [
        ("v1.34.4+k3s1", "v1.34.4+k3s1", True),
        ("v1.34.5+k3s1", "v1.34.4+k3s1", True),
        ("v1.34.3+k3s1", "v1.34.4+k3s1", False),
        ("v1.35.0+k3s1", "v1.34.4+k3s1", True),
        ("v1.36.0+k3s1", "v1.34.4+k3s1", False),
        ("v1.33.9+k3s1", "v1.34.4+k3s1", False),
        ("v2.34.4", "v1.34.4", False),
        ("built-here", "built-here", True),
        ("built-here", "v1.34.4", False),
    ],
)
def test_version_must_be_the_same_or_up_to_one_minor_newer(installed: str, required: str, compatible: bool) -> None:
    assert is_compatible(installed, required) is compatible


@pytest.mark.parametrize(
    ("content", "restore"),
    [(b'{"restore": "a"}', "a"), (b"", ""), (b"[]", ""), (b"{", ""), (b'{"other": 1}', "")],
)
def test_marker_names_the_restore_that_owns_the_server(content: bytes, restore: str) -> None:
    assert install_k3s.parse_marker(content) == restore


def test_files_are_packed_with_their_modes() -> None:
    files = {"/b/server/token": NodeFile(b"t", 0o600), "/a": NodeFile(b"", 0o644)}
    found = list(read_tar(io.BytesIO(install_k3s.pack_files(files, ["/b/server"]))))
    assert [(entry.name, entry.kind, entry.mode) for entry, _ in found] == [
        ("b/server", EntryType.DIRECTORY, 0o700),
        ("a", EntryType.FILE, 0o644),
        ("b/server/token", EntryType.FILE, 0o600),
    ]
    assert [
        entry.name for entry, _ in read_tar(io.BytesIO(install_k3s.pack_files({"/a": NodeFile(b"")}, ["/b/server"])))
    ] == ["a"]


KUBECONFIG = b"""
apiVersion: v1
kind: Config
current-context: default
contexts: [{name: default, context: {cluster: default, user: default}}]
clusters: [{name: default, cluster: {server: "https://127.0.0.1:6443", certificate-authority-data: Q0E=}}]
users: [{name: default, user: {client-certificate-data: QQ==, client-key-data: Qg==}}]
"""


def test_server_kubeconfig_is_parsed_with_a_reachable_address() -> None:
    found = kubeconfig.parse_remote_kubeconfig(Path("/etc/rancher/k3s/k3s.yaml"), KUBECONFIG, "https://10.0.0.11:6443")
    assert (found.server, found.authority) == ("https://10.0.0.11:6443", b"CA")
    assert (found.credentials.certificate, found.credentials.key) == (b"A", b"B")
    with pytest.raises(ConfigurationError):
        kubeconfig.parse_remote_kubeconfig(Path("/k3s.yaml"), b"[", "https://10.0.0.11:6443")
