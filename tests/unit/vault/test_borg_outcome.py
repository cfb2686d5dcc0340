"""Tests for mapping Borg's exit status and log to errors."""

from __future__ import annotations

import json

import pytest

from drkit.common import errors
from drkit.common.redaction import register_secret
from drkit.vault.borg_command import read_log, succeeded, summarize_log, translate_error


@pytest.mark.parametrize(
    ("status", "error"),
    [
        (12, errors.VerificationFailed),
        (13, errors.NoRepository),
        (14, errors.VaultFull),
        (15, errors.NoRepository),
        (17, errors.VerificationFailed),
        (18, errors.NoRepository),
        (20, errors.VaultFull),
        (31, errors.NoSuchPoint),
        (40, errors.WrongKey),
        (52, errors.WrongKey),
        (64, errors.VaultRolledBack),
        (70, errors.VaultLocked),
        (73, errors.VaultLocked),
        (80, errors.VaultConnectionLost),
        (81, errors.VaultConnectionLost),
        (90, errors.VerificationFailed),
        (99, errors.VerificationFailed),
        (2, errors.DrkitError),
        (-9, errors.DrkitError),
    ],
)
def test_exit_status_maps_to_an_error_that_names_the_vault(status: int, error: type[errors.DrkitError]) -> None:
    outcome = translate_error("databases", "ssh://box/./db", status, "last words")
    assert type(outcome) is error
    assert "vault databases (ssh://box/./db)" in outcome.message
    assert "last words" in outcome.message


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("Remote: Host key verification failed.", errors.HostKeyError),
        ("Remote: @ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @", errors.HostKeyError),
        ("Remote: u1@box: Permission denied (publickey).", errors.VaultUnreachable),
        ("Remote: ssh: connect to host box port 23: Connection refused", errors.VaultUnreachable),
        ("Remote: ssh: Could not resolve hostname box", errors.VaultUnreachable),
        ("Remote: kex_exchange_identification: read: reset", errors.VaultUnreachable),
        ("Connection closed by 192.0.2.7 port 23", errors.VaultUnreachable),
        ("Connection closed by remote host", errors.VaultConnectionLost),
        ("OSError: [Errno 28] No space left on device", errors.VaultFull),
        ("Remote: OSError: [Errno 122] Disk quota exceeded", errors.VaultFull),
    ],
)
def test_ssh_message_decides_the_error_for_a_closed_connection(words: str, error: type[errors.DrkitError]) -> None:
    record = json.dumps({"type": "log_message", "message": words, "name": "borg.logger"})
    assert type(translate_error("databases", "url", 81, record)) is error
    assert type(translate_error("databases", "url", 81, words)) is error


def test_full_disk_takes_precedence_over_exit_status() -> None:
    """A full remote disk would otherwise look like a corrupt vault."""
    assert type(translate_error("databases", "url", 99, "No space left on device")) is errors.VaultFull


def test_error_shows_the_message_without_its_id() -> None:
    record = {"type": "log_message", "msgid": "PassphraseWrong", "message": "passphrase supplied is incorrect."}
    assert translate_error("databases", "url", 52, json.dumps(record)).message.splitlines()[1:] == [record["message"]]


def test_warnings_count_as_success() -> None:
    assert [status for status in range(-20, 256) if succeeded(status)] == [0, *range(100, 128)]


def test_log_keeps_messages_and_non_json_lines() -> None:
    lines = [
        "usage: borg [-V]",
        json.dumps({"type": "progress_percent", "message": "50 %"}),
        json.dumps({"type": "log_message", "msgid": "LockTimeout", "message": "one\ntwo"}),
        json.dumps({"type": "log_message", "message": "three"}),
        json.dumps(["no record"]),
        "{ broken",
        "",
    ]
    assert read_log("\n".join(lines)).splitlines() == [
        "usage: borg [-V]",
        "LockTimeout",
        "one",
        "two",
        "three",
        "{ broken",
    ]


def test_secrets_in_borg_output_are_masked() -> None:
    register_secret("correct horse")
    assert "correct horse" not in translate_error("databases", "url", 2, "bad: correct horse").message


def test_full_local_disk_is_not_a_full_vault() -> None:
    """Pruning the vault would free no space for Borg's cache."""
    stderr = "OSError: [Errno 28] No space left on device: '/var/lib/drkit/drkit/borg/.cache/borg/ab/txn.tmp'"
    outcome = translate_error("databases", "ssh://box/./db", 2, stderr)
    assert (type(outcome), outcome.message.partition("\n")[0][:27]) == (
        errors.PreflightFailed,
        "this machine's disk is full",
    )
    remote = "Remote: OSError: [Errno 28] No space left on device: '/home/db/data/0/17'"
    assert type(translate_error("databases", "ssh://box/./db", 2, remote)) is errors.VaultFull


def test_a_full_local_disk_is_recognised_without_a_file_name() -> None:
    """A failed write() names no file, and the advice to prune would cost good backups."""
    stderr = "Local Exception\nOSError: [Errno 28] No space left on device"
    assert type(translate_error("databases", "ssh://box/./db", 2, stderr)) is errors.PreflightFailed
    assert type(translate_error("databases", "/mnt/db", 2, stderr, local_disk_full=True)) is errors.PreflightFailed
    assert type(translate_error("databases", "/mnt/db", 2, stderr)) is errors.VaultFull
    remote = "Remote: OSError: [Errno 28] No space left on device"
    assert type(translate_error("databases", "ssh://box/./db", 2, remote, local_disk_full=True)) is errors.VaultFull


def test_empty_remote_directory_is_recognized_with_borg_1_4_0() -> None:
    log = "/srv/vault is not a valid repository. Check repo config."
    assert type(translate_error("databases", "url", 2, log)) is errors.NoRepository


def test_damage_is_named_once_without_progress_and_chunk_ids() -> None:
    damage = "Data integrity error: Segment entry checksum mismatch [segment 2, offset 256741]"
    chunks = [f"Remote: ID: {number:064x} rebuilt index: <not found>" for number in range(40)]
    check = ["Remote: Starting repository check", f"Remote: {damage}", "Remote: committed index: 38 objects", *chunks]
    assert summarize_log("\n".join(check)) == f"Remote: {damage}"
    assert summarize_log(f"IntegrityError\n{damage}\nborg.helpers.errors.IntegrityError: {damage}") == damage
