"""Tests for the k3s stand-in's tokens, bootstrap data, node passwords and certificates."""

from __future__ import annotations

import base64
from pathlib import Path

import pytest
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from drkit_lab.k3s.standin import api_clients, bootstrap, node_state, pki, supervisor
from drkit_lab.k3s.standin.log import FatalError

CA = b"-----BEGIN CERTIFICATE-----\n"
DIGEST = api_clients.ca_hash(CA)
WORDS = st.text(st.characters(codec="ascii", exclude_categories=["C", "Z"]), min_size=1)


def test_full_token_is_parsed() -> None:
    text = api_clients.format_token("pass:word", "server", CA)
    assert text == f"K10{DIGEST}::server:pass:word"
    assert api_clients.parse_token(f" {text}\n") == api_clients.JoinToken("pass:word", "server", DIGEST)


def test_short_token_is_a_password() -> None:
    assert api_clients.parse_token("secret") == api_clients.JoinToken("secret")
    api_clients.check_ca_hash(api_clients.parse_token("secret"), b"any CA")


@pytest.mark.parametrize("text", ["", "K10::server:x", f"K10{DIGEST}::server", f"K10{DIGEST}::server:", "K10ab::u:p"])
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(FatalError):
        api_clients.parse_token(text)


def test_token_rejects_another_ca() -> None:
    pinned = api_clients.parse_token(api_clients.format_token("secret", "node", CA))
    api_clients.check_ca_hash(pinned, CA)
    with pytest.raises(FatalError, match="hash"):
        api_clients.check_ca_hash(pinned, CA + b"x")


@given(WORDS, st.binary(max_size=300))
@settings(max_examples=15)
def test_bootstrap_data_decrypts_only_with_its_token(password: str, plain: bytes) -> None:
    sealed = bootstrap.encrypt(password, plain)
    assert bootstrap.decrypt(password, sealed) == plain
    with pytest.raises(FatalError, match="decrypt"):
        bootstrap.decrypt(password + "x", sealed)


@pytest.mark.parametrize("sealed", ["", "salt", "salt:", "salt:%%%", "salt:AAAA"])
def test_corrupt_bootstrap_data_is_rejected(sealed: str) -> None:
    with pytest.raises(FatalError, match="decrypt"):
        bootstrap.decrypt("secret", sealed)


def test_storage_key_is_a_hash_of_the_token() -> None:
    """k3s uses the first twelve digits of the SHA-256."""
    assert bootstrap.storage_key("secret") == "/bootstrap/2bb80d537b1d"


def test_datastore_of_another_token_is_rejected() -> None:
    own = bootstrap.storage_key("own")
    other = bootstrap.storage_key("other")
    assert bootstrap.select_key([], "own") is None
    assert bootstrap.select_key([other, own], "own") == own
    with pytest.raises(FatalError, match="bootstrap data already found and encrypted with different token"):
        bootstrap.select_key([other], "own")


def test_bundle_round_trips_through_datastore_and_disk(tmp_path: Path) -> None:
    bundle = {
        "ServerCA": bootstrap.BootstrapFile(b"\x00ca", 1_700_000_000),
        "PasswdFile": bootstrap.BootstrapFile(b"", 1_700_000_005),
    }
    assert bootstrap.load(bootstrap.dump(bundle)) == bundle
    bootstrap.write_to_disk(bundle, tmp_path)
    assert bootstrap.read_from_disk(tmp_path) == bundle
    assert (tmp_path / "tls/server-ca.crt").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("content", "age", "newer", "differs"),
    [
        (b"same", 100, False, False),
        (b"other", 2, False, True),
        (b"other", 3, True, True),
        (b"other", -100, False, True),
    ],
)
def test_only_newer_files_conflict_with_the_datastore(content: bytes, age: int, newer: bool, differs: bool) -> None:
    """k3s stops if a differing file is at least 3 s newer."""
    stored = {"ServerCA": bootstrap.BootstrapFile(b"same", 1000)}
    disk = {"ServerCA": bootstrap.BootstrapFile(content, 1000 + age)}
    assert bool(bootstrap.newer_on_disk(disk, stored)) is newer
    assert bootstrap.differs(disk, stored) is differs
    assert not bootstrap.newer_on_disk({}, stored)


def test_node_password_is_stored_as_a_salted_hash() -> None:
    first = node_state.hash_password("secret")
    second = node_state.hash_password("secret")
    assert first != second
    assert first.startswith("$1:")
    assert node_state.password_matches("secret", first)
    assert not node_state.password_matches("other", first)
    assert not node_state.password_matches("secret", "")
    assert node_state.password_secret_name("Node-A") == "node-a.node-password.k3s"


def test_authentication_requires_user_and_password() -> None:
    passwd = "secret,node,node,k3s:agent\nsecret,server,server,k3s:server\n"

    def basic(text: str) -> str:
        return "Basic " + base64.b64encode(text.encode()).decode()

    assert supervisor.authenticate(basic("node:secret"), passwd) == "node"
    assert not supervisor.authenticate(basic("node:other"), passwd)
    assert not supervisor.authenticate(basic("admin:secret"), passwd)
    assert not supervisor.authenticate("Basic %%%", passwd)
    assert not supervisor.authenticate("", passwd)


def test_server_chooses_the_certificate_subject(tmp_path: Path) -> None:
    authority = pki.SigningAuthority(tmp_path / "client-ca")
    pki.ensure_authority(authority, "test")
    request = pki.create_csr(tmp_path / "node", "system:admin")
    subject = pki.CertificateSubject("system:node:w1", ("system:nodes",), ("w1", "192.0.2.1"))
    certificate = x509.load_pem_x509_certificate(pki.sign_csr(authority, request, subject))
    assert certificate.subject.rfc4514_string() == "CN=system:node:w1,O=system:nodes"
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["w1"]
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(authority.certificate.read_bytes()))
