"""The text of a recovery key, and the format of what it opens."""

from __future__ import annotations

import base64
import hashlib
from pathlib import Path

import pyrage
import pytest

from drkit.backup.recovery_key.key import Address, RecoveryKey, generate_secret, parse_key, read_record, record_file
from drkit.backup.recovery_key.sealed import SealedConfiguration, SealedFile, encrypt_file, seal, unseal
from drkit.common.errors import NewerFormat, VerificationFailed, WrongKey
from drkit.common.values import to_document
from drkit.vault.points.signing import encode_record

STORAGE_BOX = Address("ssh://u123456-sub1@u123456-sub1.your-storagebox.de:23/./k3s/cluster", f"SHA256:{'a+/' * 14}a")


def new_key(*addresses: Address) -> RecoveryKey:
    return RecoveryKey("k3s", generate_secret(), addresses or (STORAGE_BOX,))


def test_key_is_one_short_line_with_a_name_of_its_own() -> None:
    assert len(new_key().line) < 230
    assert new_key().name != new_key().name


def test_key_is_read_with_any_spacing_and_any_address() -> None:
    key = new_key(STORAGE_BOX, Address("/mnt/my backups #1/100%"), Address("https://s3.example/bucket", "eu-1"))
    assert parse_key("\n " + key.line.replace(" ", "\r\n  "), "the file") == key


def test_every_typo_is_found_and_not_quoted() -> None:
    key = new_key()
    line = key.line

    for position, character in enumerate(line):
        for typo in ("", "3" if character == "2" else "2"):
            with pytest.raises(WrongKey) as raised:
                parse_key(line[:position] + typo + line[position + 1 :], "the file")
            assert key.secret[20:30] not in raised.value.message_with_hint


def test_newer_key_and_record_are_not_taken_for_damaged_ones(tmp_path: Path) -> None:
    body = "words of another shape v2"
    with pytest.raises(NewerFormat, match="format 2"):
        parse_key(f"{body} {hashlib.sha256(body.encode()).hexdigest()[:8]}", "the file")

    record_file(tmp_path / "drkit.yaml").write_text('{"format": 2}')
    with pytest.raises(NewerFormat, match="format 2"):
        read_record(tmp_path / "drkit.yaml")


def test_what_drkit_keeps_decrypts_no_secret() -> None:
    key = new_key()
    record = key.new_record()
    file = SealedFile(path="keys/a", origin="", digest="", encrypted=encrypt_file(b"secret", record))

    assert file.decrypt(key) == b"secret"
    assert key.secret not in record.model_dump_json()
    for pair in (record.envelope, record.login):
        with pytest.raises(pyrage.DecryptError):
            pyrage.decrypt(base64.b64decode(file.encrypted), [pyrage.ssh.Identity.from_buffer(pair.private)])


def test_public_keys_are_not_enough_to_forge_a_configuration() -> None:
    record = new_key().new_record()
    configuration = SealedConfiguration(number=7)
    genuine = seal(configuration, record)
    assert unseal(genuine, record, "a vault") == configuration

    signed = encode_record("configuration", to_document(configuration), new_key().new_record().signer)
    forged = pyrage.encrypt(signed.encode(), [pyrage.ssh.Recipient.from_str(record.envelope.public)], armored=True)
    for text in (forged.decode().strip(), genuine[:-100], "nonsense", seal(configuration, new_key().new_record())):
        with pytest.raises(VerificationFailed, match="damaged or forged"):
            unseal(text, record, "a vault")


@pytest.mark.parametrize("path", ["../drkit.yaml", "/etc/cron.d/x", "keys/../../x", "keys/..", "other/x", "keys/a\n"])
def test_even_a_signed_file_cannot_leave_its_directory(path: str) -> None:
    record = new_key().new_record()
    file = SealedFile.model_construct(path=path, origin="", digest="", encrypted="")

    with pytest.raises(VerificationFailed):
        unseal(seal(SealedConfiguration().replace(files={"a": file}), record), record, "a vault")
