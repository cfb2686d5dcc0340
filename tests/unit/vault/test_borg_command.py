"""Tests for the command lines and environment passed to Borg."""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster import host_keys
from drkit.config.sections import VaultSsh
from drkit.vault import borg_command
from drkit.vault.borg import narrowest_glob

REPOSITORY = borg_command.Repository("ssh://u1@box:23/./db", VaultSsh(), "borg-1.4", "zstd,1", 60)
NAME = "docfast.20260301T120000Z-abc123.point"


def test_every_command_has_the_common_options_and_repository() -> None:
    for argv in (
        borg_command.create_repository(REPOSITORY, "repokey"),
        borg_command.list_archives(REPOSITORY),
        borg_command.list_comments(REPOSITORY, "*"),
        borg_command.extract(REPOSITORY, NAME),
        borg_command.delete(REPOSITORY, [NAME]),
        borg_command.compact(REPOSITORY),
        borg_command.check(REPOSITORY),
        borg_command.create_archive(REPOSITORY, NAME, file_name="f", command=["true"]),
    ):
        assert {"--log-json", "--lock-wait", "60", "--remote-path", "borg-1.4"} <= set(argv)
        assert any(word.startswith(REPOSITORY.url) for word in argv)


@pytest.mark.parametrize(
    ("cpuinfo", "mode"),
    [
        ("flags\t\t: fpu aes avx2 sha_ni vaes\n", "repokey"),
        ("Features\t: fp asimd aes pmull sha1 sha2 crc32\n", "repokey"),
        ("flags\t\t: fpu aes avx2 avx512f\n", "repokey-blake2"),
        ("", "repokey-blake2"),
    ],
)
def test_sha256_is_used_only_with_processor_support(cpuinfo: str, mode: str) -> None:
    assert borg_command.fastest_encryption(cpuinfo) == mode


def test_braces_are_escaped() -> None:
    """Borg expands placeholders such as ``{now}`` in names."""
    argv = borg_command.create_archive(REPOSITORY, "a{now}", file_name="f", command=["true"])
    assert f"{REPOSITORY.url}::a{{{{now}}}}" in argv
    assert borg_command.delete(REPOSITORY, ["{a}", "{b}"])[-2:] == [f"{REPOSITORY.url}::{{{{a}}}}", "{{b}}"]


@given(st.text())
def test_formatting_reverses_escaping(text: str) -> None:
    assert borg_command.escape(text).format() == text


def test_content_command_follows_a_double_dash() -> None:
    argv = borg_command.create_archive(REPOSITORY, NAME, file_name="f", command=["run", "--delete"])
    assert argv[-3:] == ["--", "run", "--delete"]


def test_archive_name_with_leading_dash_is_not_an_option() -> None:
    assert borg_command.extract(REPOSITORY, "-x")[-1] == f"{REPOSITORY.url}::-x"


def test_passphrase_is_passed_only_by_file_descriptor(tmp_path: Path) -> None:
    paths = borg_command.BorgPaths(tmp_path, tmp_path / "cache", tmp_path / "id")
    environment = borg_command.environment({"PATH": "/bin"}, borg_command.remote_shell(REPOSITORY.ssh), paths, 7)
    assert environment["BORG_PASSPHRASE_FD"] == "7"
    assert "BORG_PASSPHRASE" not in environment
    assert environment["BORG_EXIT_CODES"] == "modern"
    assert environment["BORG_BASE_DIR"] == str(tmp_path)
    assert environment["BORG_CACHE_DIR"] == str(tmp_path / "cache")
    assert environment["BORG_UNKNOWN_UNENCRYPTED_REPO_ACCESS_IS_OK"] == "no"


def _effective_ssh_options(ssh: VaultSsh) -> dict[str, str]:
    """Return the options as OpenSSH parses them."""
    argv = [*shlex.split(borg_command.remote_shell(ssh)), "-F", "none", "-G", "box"]
    result = subprocess.run(argv, capture_output=True, text=True, check=True, env=dict(os.environ))
    lines = [line.partition(" ")[::2] for line in result.stdout.splitlines()]
    return {key: value for key, value in lines if value}


@pytest.mark.parametrize("name", ["plain", "with space", "with 'single' quotes", "$HOME", "a;b", "Größe"])
def test_paths_with_special_characters_reach_ssh_unchanged(tmp_path: Path, name: str) -> None:
    file = tmp_path / name
    file.touch()
    options = _effective_ssh_options(VaultSsh(key=file, known_hosts=file))
    assert options["identityfile"] == str(file)
    assert options["userknownhostsfile"] == str(file)


def test_ssh_never_prompts_and_trusts_only_pinned_keys() -> None:
    options = _effective_ssh_options(VaultSsh(known_hosts=Path("/hosts")))
    assert options["batchmode"] == "yes"
    assert options["stricthostkeychecking"] in {"true", "yes"}
    assert options["updatehostkeys"] in {"false", "no"}
    assert options["globalknownhostsfile"] == "none"
    assert int(options["connecttimeout"]) > 0
    assert int(options["serveraliveinterval"]) > 0


_NAMES = st.text("abc.-_0123456789", min_size=1, max_size=12)


@given(st.sets(_NAMES, min_size=1, max_size=8))
def test_glob_matches_every_name(names: set[str]) -> None:
    prefix, star, suffix = narrowest_glob(names).partition("*")
    for name in names:
        if star:
            assert name.startswith(prefix)
            assert name.endswith(suffix)
            assert len(name) >= len(prefix) + len(suffix)
        else:
            assert name == prefix


def test_glob_excludes_other_archives() -> None:
    """Listing the descriptors must not open the dumps."""
    assert narrowest_glob({"c.1.point", "c.2.point"}) == "c.*.point"


def test_fingerprints_match_ssh_keygen(tmp_path: Path) -> None:
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    output = subprocess.run(["ssh-keygen", "-lf", f"{key}.pub"], capture_output=True, text=True, check=True).stdout
    kind, text = (tmp_path / "key.pub").read_text().split()[:2]
    (parsed,) = host_keys.parse_host_keys(f"# box:23 SSH-2.0\n[box]:23 {kind} {text}\n")
    assert parsed.fingerprint == output.split()[1]
    assert parsed.line == f"[box]:23 {kind} {text}"


def test_lines_without_a_valid_host_key_are_skipped() -> None:
    text = "\n# box ssh-ed25519 AAAA\n@revoked box ssh-ed25519 AAAA\nbox ssh-ed25519\nbox ssh-ed25519 A*A\n"
    assert host_keys.parse_host_keys(text) == ()
