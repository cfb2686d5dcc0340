"""Escrow bundles and key rotation."""

from __future__ import annotations

import json
import re
import shutil
import stat
import subprocess
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

import pyrage
import pytest

from drkit.config.loader import load_config
from drkit.vault.borg import default_encryption
from drkit.vault.points.signing import existing_signer, load_verifier
from drkit_lab.postgres import LabPostgres
from tests.support.processes import command_line, descendants, environment
from tests.support.site import BORG, PASSPHRASE, Site
from tests.support.vault.run_key_rotation import kill_rotation_at

pytestmark = pytest.mark.slow


@dataclass
class Owner:
    """A user who keeps an age identity outside the site.

    Attributes:
        identity: the private key file.
        recipients: the line of ``drkit.yaml`` with the public key.
    """

    site: Site
    identity: Path
    recipients: str

    def export(self, *options: str, expect: int = 0) -> Path:
        """Export a bundle to a directory outside the site."""
        bundle = self.identity.parent / "bundle.age"
        self.site.run("keys", "export", "--output", str(bundle), *options, expect=expect)
        return bundle

    def check(self, bundle: Path, expect: int = 0) -> str:
        """Run ``drkit keys check`` and return its output."""
        result = self.site.run(
            "keys", "check", "--bundle", str(bundle), "--identity", str(self.identity), expect=expect
        )
        return result.out + result.err

    def decrypt(self, bundle: Path) -> dict[str, bytes]:
        """Return the bundle's files, using only age and tar."""
        key = pyrage.x25519.Identity.from_str(self.identity.read_text().strip())
        with tarfile.open(fileobj=BytesIO(pyrage.decrypt(bundle.read_bytes(), [key]))) as archive:
            files = {member.name: archive.extractfile(member) for member in archive}
            return {name: file.read() for name, file in files.items() if file is not None}


@pytest.fixture
def owner(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Owner:
    """Return an owner whose site is not configured yet."""
    key = pyrage.x25519.Identity.generate()
    identity = tmp_path_factory.mktemp("elsewhere") / "identity"
    identity.write_text(f"{key}\n")
    return Owner(site, identity, f'escrow: {{recipients: ["{key.to_public()}"]}}')


@pytest.mark.hours
def test_new_machine_restores_with_only_the_bundle_and_identity(
    owner: Owner,
    small_database: str,
    absent_database: Callable[..., str],
    tmp_path_factory: pytest.TempPathFactory,
    postgres: LabPostgres,
) -> None:
    target = absent_database()
    owner.site.write({"shop": small_database}, targets={"shop": target}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    bundle = owner.export()

    blank = Site(tmp_path_factory.mktemp("blank"), postgres)
    mounted = tmp_path_factory.mktemp("mounted") / "vault"
    shutil.move(owner.site.vault, mounted)
    shutil.rmtree(owner.site.path)
    owner.site.path.mkdir()
    owner.site.vault.symlink_to(mounted)

    args = ("--bundle", str(bundle), "--identity", str(owner.identity), "--output", "escrow")
    blank.run("keys", "open", *args)
    directory = blank.path / "escrow"
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    assert all(stat.S_IMODE(path.stat().st_mode) == 0o600 for path in directory.rglob("*") if path.is_file())

    config = ("--config", "escrow/drkit.yaml")
    assert len(blank.run("points", "list", "--json", *config).json()["points"]) == 1
    blank.run("extract", "--output", "files", *config)
    assert list((blank.path / "files").iterdir())
    assert blank.run("restore", "--to", "spare", "--only", "databases", "--json", *config).json()["verified"] is True

    blank.run("keys", "open", *args, expect=14)


@pytest.mark.hours
def test_one_command_restores_from_a_bundle(
    owner: Owner, small_database: str, absent_database: Callable[..., str], tmp_path_factory: pytest.TempPathFactory
) -> None:
    settings = f"{owner.recipients}\nverify: {{bin_dirs: [/opt/programs]}}"
    owner.site.write({"shop": small_database}, targets={"shop": absent_database()}, extra_yaml=settings)
    owner.site.run("backup")
    restore = ("restore", "--escrow", str(owner.export()), "--to", "spare")
    (owner.site.path / "passphrase").unlink()
    blank = Site(tmp_path_factory.mktemp("blank"), owner.site.postgres, forked=True)

    assert "/opt/programs" in blank.run(*restore, expect=2).err
    assert blank.run(*restore, "--plan", "--confirm", "shop").err.startswith("opening ")
    assert not (blank.path / ".config").exists()

    assert blank.run(*restore, "--confirm", "shop", "--json").json()["verified"]
    blank.run("keys", "check")
    blank.run(*restore, expect=14)
    assert len(list(blank.path.rglob("drkit.yaml"))) == 1

    owner.identity.unlink()
    assert "--identity" in blank.run(*restore, expect=2).err


@pytest.mark.hours
def test_bundle_is_verified_with_its_own_keys_only(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    bundle = owner.export()
    (owner.site.path / "passphrase").write_text("another\n")
    (owner.site.path / "signing.key").unlink()
    output = owner.check(bundle)
    assert f"opened by the bundle's passphrase and key ({default_encryption()})" in output
    assert re.search(r"descriptor is intact and signed \(\d{8}T", output), output
    unrelated_key = owner.identity.with_name("stranger")
    unrelated_key.write_text(f"{pyrage.x25519.Identity.generate()}\n")
    owner.site.run("keys", "check", "--bundle", str(bundle), "--identity", str(unrelated_key), expect=12)


def test_bundle_detects_a_rolled_back_vault(owner: Owner, small_database: str) -> None:
    site = owner.site
    site.write({"shop": small_database}, extra_yaml=owner.recipients)
    site.run("backup")
    shutil.copytree(site.vault, site.path / "snapshot")
    newest = site.run("backup", "--json").json()["id"]
    bundle = owner.export()
    shutil.rmtree(site.vault)
    shutil.rmtree(site.path / "state")
    (site.path / "snapshot").rename(site.vault)
    assert newest in owner.check(bundle, expect=13)


@pytest.mark.hours
def test_bundle_from_before_a_passphrase_rotation_is_refused(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    old = owner.export().read_bytes()
    owner.site.run("keys", "rotate", "passphrase", "databases")
    bundle = owner.export()
    owner.check(bundle)
    bundle.write_bytes(old)
    assert "rejected the passphrase or key" in owner.check(bundle, expect=12)


@pytest.mark.hours
def test_bundle_includes_the_borg_key_file(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, vault=", key_file: borg.key", extra_yaml=owner.recipients)
    env = {**owner.site.env(), "BORG_PASSPHRASE": PASSPHRASE, "BORG_KEY_FILE": str(owner.site.path / "borg.key")}
    init = [BORG, "init", "--encryption", "keyfile-blake2", str(owner.site.vault)]
    subprocess.run(init, env=env, check=True, capture_output=True)
    owner.site.run("backup")
    bundle = owner.export()
    (owner.site.path / "borg.key").unlink()
    assert "(keyfile-blake2)" in owner.check(bundle)
    owner.site.run("keys", "open", "--bundle", str(bundle), "--identity", str(owner.identity), "--output", "escrow")
    assert owner.site.run("points", "--json", "--config", "escrow/drkit.yaml").json()["points"]


@pytest.mark.hours
def test_ssh_private_key_works_as_an_identity(owner: Owner, small_database: str) -> None:
    key = owner.identity.with_name("drawer")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    public = key.with_name("drawer.pub").read_text().strip()
    owner.site.write({"shop": small_database}, extra_yaml=f"escrow: {{recipients: [{json.dumps(public)}]}}")
    owner.site.run("backup")
    owner.identity = key
    owner.check(owner.export())


@pytest.mark.hours
def test_check_warns_about_a_missing_or_outdated_bundle(owner: Owner, small_database: str) -> None:

    def escrow() -> tuple[bool, str]:
        checks = owner.site.run("check", "--json").json()["checks"]
        entry = next(check for check in checks if check["subject"] == "escrow")
        return entry["severity"] == "warning", entry["message"]

    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    assert escrow() == (True, "no escrow: if this machine is lost, so are the keys to the backups")
    assert "WARNING  escrow" in owner.site.run("check").out
    owner.site.run("keys", "check", expect=13)
    owner.export()
    assert escrow()[0] is False
    owner.site.run("keys", "check")
    with owner.site.config.open("a") as file:
        file.write("# a comment changes nothing\n")
    assert escrow()[0] is False
    owner.site.run("keys", "rotate", "signing-key")
    warned, output = escrow()
    assert warned
    assert "signing_key has changed since" in output
    assert "drkit.yaml has changed since" in output
    owner.site.run("keys", "check", expect=13)
    owner.export()
    assert escrow()[0] is False
    owner.site.run("keys", "rotate", "passphrase", "databases")
    output = escrow()[1]
    assert "vaults.databases.passphrase has changed since" in output
    assert "vaults.databases.borg-key has changed since" in output


@pytest.mark.hours
def test_unreadable_secret_is_named_and_makes_the_export_partial(owner: Owner, small_database: str) -> None:
    target = "targets: {spare: {provider: hetzner, token: {env: NO_SUCH_VARIABLE}}}"
    owner.site.write({"shop": small_database}, extra_yaml=f"{owner.recipients}\n{target}")
    owner.site.run("backup")
    result = owner.site.run("keys", "export", "--output", "b.age", expect=3)
    assert "NOT INCLUDED: targets.spare.token" in owner.check(owner.site.path / "b.age")
    assert "NOT INCLUDED: targets.spare.token" in result.out
    assert result.out.endswith("and export again\n")
    manifest = json.loads(owner.decrypt(owner.site.path / "b.age")["manifest.json"])
    assert [entry["name"] for entry in manifest["missing"]] == ["targets.spare.token"]
    owner.site.environment["NO_SUCH_VARIABLE"] = "a token of Hetzner"
    bundle = owner.export()
    files = owner.decrypt(bundle)
    assert files["keys/targets.spare.token"] == b"a token of Hetzner\n"
    assert b"token: {file: keys/targets.spare.token}" in files["drkit.yaml"]


def test_export_without_valid_recipients_writes_nothing(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database})
    result = owner.site.run("keys", "export", "--output", "b.age", expect=4)
    assert "escrow.recipients" in result.err
    assert not (owner.site.path / "b.age").exists()
    owner.site.write({"shop": small_database}, extra_yaml="escrow: {recipients: [nobody]}")
    assert "escrow.recipients.0" in owner.site.run("keys", "export", expect=4).err


def test_key_commands_leak_no_secret_to_disk_or_the_process_list(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    before = {path for path in owner.site.path.rglob("*") if path.is_file()}
    dsn = (owner.site.path / "from-0.dsn").read_text()
    private = (owner.site.path / "signing.key").read_text().splitlines()[1]

    captured: list[str] = []
    for args in (
        ("keys", "export", "--output", "b.age", "--printable", "p.html"),
        ("keys", "check", "--bundle", "b.age", "--identity", str(owner.identity)),
        ("keys", "rotate", "passphrase", "databases"),
    ):
        child = owner.site.start(*args)
        while child.poll() is None:
            for pid in descendants(child.pid):
                captured += [environment(pid), " ".join(command_line(pid))]
        out, err = child.communicate()
        assert child.returncode == 0, err
        captured += [out, err]

    new = (owner.site.path / "passphrase").read_text().strip()
    old_passphrase_file = owner.site.path / "passphrase.before"
    # The previous passphrase is kept in its own file, with the same permissions.
    assert old_passphrase_file.stat().st_mode == (owner.site.path / "passphrase").stat().st_mode

    files = {path for path in owner.site.path.rglob("*") if path.is_file()} - before - {old_passphrase_file}
    written = [path.read_bytes().decode(errors="replace") for path in files if path.is_relative_to(owner.site.path)]
    assert any("borg" in text for text in captured)
    for secret in (PASSPHRASE, new, private, dsn):
        assert not any(secret in text for text in (*captured, *written)), secret
    assert new != PASSPHRASE


@pytest.mark.hours
def test_printout_can_be_scanned_and_misread_lines_are_named(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    owner.site.run("keys", "export", "--printable", "page.html")

    page = (owner.site.path / "page.html").read_text()
    assert "<script" not in page
    assert PASSPHRASE not in page
    owner.check(owner.site.path / "page.html")

    lines = page.partition('<pre class="lines">')[2].partition("</pre>")[0].strip().splitlines()
    assert len(lines) < 120
    scanned = owner.identity.with_name("LINES.txt")
    scanned.write_text("\n".join(line.replace(" ", "   ") for line in lines))
    assert "descriptor is intact and signed" in owner.check(scanned)

    mistyped = list(lines)
    mistyped[4] = mistyped[4][:-6] + ("A" if mistyped[4][-7] != "A" else "B") + mistyped[4][-6:]
    del mistyped[9]
    scanned.write_text("\n".join(mistyped))
    output = owner.check(scanned, expect=13)
    assert f"missing or misread lines (of {len(lines)}): 5, 10\n" in output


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


def test_rotation_replaces_the_passphrase_and_keeps_the_file_mode(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    (owner.site.path / "passphrase").chmod(0o640)
    owner.site.run("keys", "rotate", "passphrase", "databases")
    assert (owner.site.path / "passphrase").read_text().strip() != PASSPHRASE
    assert stat.S_IMODE((owner.site.path / "passphrase").stat().st_mode) == 0o640
    assert not (owner.site.path / "passphrase.next").exists()
    owner.site.run("backup")
    owner.site.borg("list", expect=52)
    owner.site.run("verify")


@pytest.mark.hours
@pytest.mark.parametrize("step", range(4))
def test_killed_passphrase_rotation_is_completed_by_the_next_run(owner: Owner, small_database: str, step: int) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    kill_rotation_at(owner.site, "passphrase", step)
    assert len(_working_passphrases(owner.site)) == 1
    owner.site.run("keys", "rotate", "passphrase", "databases")
    assert _working_passphrases(owner.site) == ["passphrase"]
    assert not (owner.site.path / "passphrase.next").exists()
    owner.site.run("verify")


@pytest.mark.hours
def test_rotation_killed_at_any_time_leaves_one_working_passphrase(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    for tenths in range(2, 30, 3):
        child = owner.site.start("keys", "rotate", "passphrase", "databases")
        try:
            child.wait(tenths / 10)
        except subprocess.TimeoutExpired:
            child.kill()
        child.communicate()
        assert len(_working_passphrases(owner.site)) == 1, tenths
    owner.site.run("keys", "rotate", "passphrase", "databases")
    assert _working_passphrases(owner.site) == ["passphrase"]


@pytest.mark.hours
def test_vaults_sharing_a_passphrase_file_rotate_together_despite_a_kill(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    text = owner.site.config.read_text()
    second = "  cluster: {url: second, passphrase: {file: passphrase}}\n"
    owner.site.config.write_text(text.replace("databases:\n", f"{second}databases:\n", 1))
    owner.site.run("backup")
    env = {**owner.site.env(), "BORG_PASSPHRASE": PASSPHRASE}
    init = [BORG, "init", "--encryption", "repokey-blake2", str(owner.site.path / "second")]
    subprocess.run(init, env=env, check=True, capture_output=True)
    kill_rotation_at(owner.site, "passphrase", 2)
    owner.site.run("keys", "rotate", "passphrase", "cluster")
    messages = {check["subject"]: check["message"] for check in owner.site.run("check", "--json").json()["checks"]}
    assert all("opened with the passphrase" in messages[f"vault {name}"] for name in ("cluster", "databases"))
    assert (owner.site.path / "passphrase").read_text().strip() != PASSPHRASE


def test_rotation_refuses_unknown_vault_env_passphrase_and_missing_key(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("keys", "rotate", "passphrase", "nonsense", expect=2)
    owner.site.environment["SECRET"] = PASSPHRASE
    owner.site.config.write_text(owner.site.config.read_text().replace("{file: passphrase}", "{env: SECRET}"))
    owner.site.run("keys", "rotate", "passphrase", "databases", expect=4)
    owner.site.run("keys", "rotate", "signing-key", expect=12)


@pytest.mark.hours
def test_failed_rotation_and_failed_export_leave_no_files(owner: Owner, small_database: str) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=owner.recipients)
    owner.site.run("backup")
    (owner.site.path / "passphrase").write_text("wrong\n")
    owner.site.run("keys", "rotate", "passphrase", "databases", expect=12)
    assert not (owner.site.path / "passphrase.next").exists()
    assert "is it mounted?" in owner.site.run("keys", "export", "--output", "usb/b.age", expect=4).err
    assert not (owner.site.path / "usb").exists()


@pytest.mark.parametrize("step", [None, *(pytest.param(step, marks=pytest.mark.hours) for step in range(4))])
def test_signing_key_rotation_keeps_old_points_trusted_even_if_killed(
    owner: Owner, small_database: str, step: int | None
) -> None:
    owner.site.write({"shop": small_database}, extra_yaml=f"# who opens it\n{owner.recipients}  # the drawer's")
    owner.site.run("backup")
    before = owner.site.config.read_text()
    old = load_verifier(load_config(owner.site.config)).keys

    if step is not None:
        kill_rotation_at(owner.site, "signing-key", step)
        owner.site.run("verify")
        owner.site.run("backup")
        owner.site.run("verify")

    result = owner.site.run("keys", "rotate", "signing-key", "--json").json()
    config = load_config(owner.site.config)
    assert {result["old"]} == old
    signer = existing_signer(config)
    assert signer is not None
    assert signer.public == result["new"] not in old
    assert owner.site.config.read_text().startswith(before.rstrip())
    assert not (owner.site.path / "signing.key.next").exists()

    owner.site.run("backup")
    owner.site.run("verify")
    assert load_verifier(config).keys == {*old, result["new"]}

    point_ids = [point["id"] for point in owner.site.points()]
    owner.site.config.write_text(before)
    assert [point["id"] for point in owner.site.points()] == point_ids[:1]
