"""The rotation of passphrases and of the signing key."""

from __future__ import annotations

import stat
import subprocess

import pytest

from drkit.config.loader import load_config
from drkit.vault.points.signing import existing_signer, load_verifier
from tests.support.draws import draw
from tests.support.processes import command_line, descendants, environment
from tests.support.recovery_key import create_recovery_key
from tests.support.site import BORG, PASSPHRASE, Site
from tests.support.vault.run_key_rotation import kill_rotation_at

pytestmark = pytest.mark.hours


def test_key_commands_leak_no_secret_to_disk_or_the_process_list(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    key = create_recovery_key(site)
    before = {path for path in site.path.rglob("*") if path.is_file() and path.parent == site.path}
    dsn = (site.path / "from-0.dsn").read_text()
    private = (site.path / "signing.key").read_text().splitlines()[1]

    captured: list[str] = []
    for args in (
        ("setup", "keys", "check", f"--recovery-key={key}"),
        ("setup", "keys", "rotate", "passphrase", "databases"),
    ):
        child = site.start(*args)
        while child.poll() is None:
            for pid in descendants(child.pid):
                captured += [environment(pid), " ".join(command_line(pid))]
        out, err = child.communicate()
        assert child.returncode == 0, err
        captured += [out, err]

    new = (site.path / "passphrase").read_text().strip()
    old_passphrase_file = site.path / "passphrase.before"
    # The previous passphrase is kept in its own file, with the same permissions.
    assert old_passphrase_file.stat().st_mode == (site.path / "passphrase").stat().st_mode

    files = {path for path in site.path.rglob("*") if path.is_file()} - before - {old_passphrase_file}
    written = [path.read_bytes().decode(errors="replace") for path in files if path.is_relative_to(site.path)]
    assert any("borg" in text for text in captured)
    for secret in (PASSPHRASE, new, private, dsn, key.read_text().split()[1]):
        assert not any(secret in text for text in (*captured, *written)), secret
    assert new != PASSPHRASE


def _working_passphrases(site: Site) -> list[str]:
    """Return the passphrase files that open the vault, waiting for the lock of a killed Borg."""
    names = []
    for file in (site.path / "passphrase", site.path / "passphrase.next"):
        if file.exists():
            env = {**site.env(), "BORG_PASSPHRASE": file.read_text().strip(), "BORG_BASE_DIR": str(site.path / "other")}
            env["BORG_RELOCATED_REPO_ACCESS_IS_OK"] = "yes"
            listing = [BORG, "list", "--lock-wait", "60", str(site.vault)]
            result = subprocess.run(listing, env=env, capture_output=True, check=False)
            assert result.returncode in {0, 2, 52}, result.stderr
            assert result.returncode == 0 or b"is incorrect" in result.stderr, result.stderr
            names += [file.name] if result.returncode == 0 else []
    return names


def test_rotation_replaces_the_passphrase_and_keeps_the_file_mode(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    (site.path / "passphrase").chmod(0o640)
    site.run("setup", "keys", "rotate", "passphrase", "databases")
    assert (site.path / "passphrase").read_text().strip() != PASSPHRASE
    assert stat.S_IMODE((site.path / "passphrase").stat().st_mode) == 0o640
    assert not (site.path / "passphrase.next").exists()
    site.run("backup")
    site.borg("list", expect=52)
    site.run("verify")


@pytest.mark.parametrize("step", draw(range(4)))
def test_killed_passphrase_rotation_is_completed_by_the_next_run(site: Site, small_database: str, step: int) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    assert kill_rotation_at(site, "passphrase", step)
    assert len(_working_passphrases(site)) == 1
    site.run("setup", "keys", "rotate", "passphrase", "databases")
    assert _working_passphrases(site) == ["passphrase"]
    assert not (site.path / "passphrase.next").exists()
    site.run("verify")


def test_vaults_sharing_a_passphrase_file_rotate_together_despite_a_kill(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    text = site.config.read_text()
    second = "  cluster: {url: second, passphrase: {file: passphrase}}\n"
    site.config.write_text(text.replace("databases:\n", f"{second}databases:\n", 1))
    site.run("backup")
    env = {**site.env(), "BORG_PASSPHRASE": PASSPHRASE}
    init = [BORG, "init", "--encryption", "repokey-blake2", str(site.path / "second")]
    subprocess.run(init, env=env, check=True, capture_output=True)
    assert kill_rotation_at(site, "passphrase", 2)
    site.run("setup", "keys", "rotate", "passphrase", "cluster")
    messages = {check["subject"]: check["message"] for check in site.run("setup", "check", "--json").json()["checks"]}
    assert all("opened with the passphrase" in messages[f"vault {name}"] for name in ("cluster", "databases"))
    assert (site.path / "passphrase").read_text().strip() != PASSPHRASE


def test_rotation_refuses_unknown_vault_env_passphrase_and_missing_key(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("setup", "keys", "rotate", "passphrase", "nonsense", expect=2)
    site.environment["SECRET"] = PASSPHRASE
    site.config.write_text(site.config.read_text().replace("{file: passphrase}", "{env: SECRET}"))
    site.run("setup", "keys", "rotate", "passphrase", "databases", expect=4)
    site.run("setup", "keys", "rotate", "signing-key", expect=12)


def test_failed_rotation_leaves_no_files(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    (site.path / "passphrase").write_text("wrong\n")
    site.run("setup", "keys", "rotate", "passphrase", "databases", expect=12)
    assert not (site.path / "passphrase.next").exists()


@pytest.mark.parametrize("step", [None, *draw(range(4))])
def test_signing_key_rotation_keeps_old_points_trusted_even_if_killed(
    site: Site, small_database: str, step: int | None
) -> None:
    site.write({"shop": small_database}, extra_yaml="# a comment\nstall_timeout: 600  # and another")
    site.run("backup")
    before = site.config.read_text()
    old = load_verifier(load_config(site.config)).keys

    if step is not None:
        assert kill_rotation_at(site, "signing-key", step)
        site.run("verify")
        site.run("backup")
        site.run("verify")

    result = site.run("setup", "keys", "rotate", "signing-key", "--json").json()
    config = load_config(site.config)
    assert {result["old"]} == old
    signer = existing_signer(config)
    assert signer is not None
    assert signer.public == result["new"] not in old
    assert site.config.read_text().startswith(before.rstrip())
    assert not (site.path / "signing.key.next").exists()

    site.run("backup")
    site.run("verify")
    assert load_verifier(config).keys == {*old, result["new"]}

    point_ids = [point["id"] for point in site.points()]
    site.config.write_text(before)
    assert [point["id"] for point in site.points()] == point_ids[:1]
