"""Creating the signing key and verifying signatures against trusted keys."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from drkit.common.errors import ConfigurationError, VerificationFailed, WrongKey
from drkit.config.model import Config
from drkit.config.sections import Secret
from drkit.vault.points import signing
from tests.support import builders


def _config(file: Path, *trusted: str) -> Config:
    return Config.model_validate(
        {
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}}},
            "signing_key": {"file": file},
            "trusted_keys": list(trusted),
        }
    )


def test_new_key_is_private_and_has_a_public_key_file(tmp_path: Path) -> None:
    config = _config(tmp_path / "keys" / "signing.key")
    signer = signing.load_or_create_signer(config, may_create=True)
    key = tmp_path / "keys" / "signing.key"
    public = tmp_path / "keys" / "signing.key.pub"
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert public.read_text().strip() == signer.public
    assert signing.load_verifier(config).keys == {signer.public}


def test_existing_key_is_reused(tmp_path: Path) -> None:
    config = _config(tmp_path / "signing.key")
    assert (
        signing.load_or_create_signer(config, may_create=True).public
        == signing.load_or_create_signer(config, may_create=True).public
        == signing.load_or_create_signer(config, may_create=False).public
    )


def test_lost_key_is_not_silently_replaced(tmp_path: Path) -> None:
    with pytest.raises(WrongKey):
        signing.load_or_create_signer(_config(tmp_path / "signing.key"), may_create=False)
    assert list(tmp_path.iterdir()) == []


def test_public_key_suffices_to_verify(tmp_path: Path) -> None:
    config = _config(tmp_path / "signing.key")
    signer = signing.load_or_create_signer(config, may_create=True)
    (tmp_path / "signing.key").unlink()
    signing.load_verifier(config).check(b"text", signer.public, signer.sign(b"text"))


def test_private_key_suffices_to_verify(tmp_path: Path) -> None:
    config = _config(tmp_path / "signing.key")
    signer = signing.load_or_create_signer(config, may_create=True)
    (tmp_path / "signing.key.pub").unlink()
    assert signing.load_verifier(config).keys == {signer.public}


def test_configured_keys_are_trusted_alongside_the_local_key(tmp_path: Path) -> None:
    former = builders.signer(7).public
    config = _config(tmp_path / "signing.key", former)
    signer = signing.load_or_create_signer(config, may_create=True)
    assert signing.load_verifier(config).keys == {signer.public, former}


def test_nothing_is_trusted_without_a_key(tmp_path: Path) -> None:
    signer = builders.signer()
    with pytest.raises(WrongKey, match="trusted: none"):
        signing.load_verifier(_config(tmp_path / "signing.key")).check(b"text", signer.public, signer.sign(b"text"))


@pytest.mark.parametrize("signature", ["", "AAAA", "not base64 ***", "\N{SNOWMAN}", None, 5, {"a": 1}])
def test_malformed_signature_is_rejected(signature: object) -> None:
    signer = builders.signer()
    with pytest.raises(VerificationFailed):
        builders.verifier(signer).check(b"text", signer.public, signature)


def test_signature_of_other_text_is_rejected() -> None:
    signer = builders.signer()
    builders.verifier(signer).check(b"text", signer.public, signer.sign(b"text"))
    with pytest.raises(VerificationFailed):
        builders.verifier(signer).check(b"texT", signer.public, signer.sign(b"text"))


@pytest.mark.parametrize("text", ["", "no key", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"])
def test_a_broken_key_file_is_a_configuration_error(tmp_path: Path, text: str) -> None:
    file = tmp_path / "signing.key"
    file.write_text(text)
    with pytest.raises(ConfigurationError, match="signing_key"):
        signing.load_or_create_signer(_config(file), may_create=True)
    assert file.read_text() == text


def test_unwritable_key_path_is_a_configuration_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigurationError, match="cannot be written"):
        signing.load_or_create_signer(_config(tmp_path / "file" / "signing.key"), may_create=True)


def test_a_key_can_come_from_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = _config(tmp_path / "signing.key")
    signer = signing.load_or_create_signer(config, may_create=True)
    monkeypatch.setenv("DRKIT_KEY", (tmp_path / "signing.key").read_text())
    env_config = config.model_copy(update={"signing_key": Secret(env="DRKIT_KEY")})
    assert signing.load_or_create_signer(env_config, may_create=False).public == signer.public
    assert signing.load_verifier(env_config).keys == {signer.public}
