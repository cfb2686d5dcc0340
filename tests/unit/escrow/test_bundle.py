"""Tests for key escrow: the bundle format, printouts and edits to ``drkit.yaml``."""

from __future__ import annotations

import gzip
import io
import tarfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.common.errors import DrkitError, VerificationFailed
from drkit.common.values import to_document
from drkit.config import loader
from drkit.config.loader import edit_config, with_trusted_key
from drkit.config.model import Config
from drkit.config.references import find_secret_references
from drkit.escrow import bundle, export_bundle, open_bundle, printout
from drkit.escrow.bundle import BundleManifest, EscrowedVault, EscrowItem, KeyMaterial, MissingItem
from drkit.escrow.collect_keys import assign_file_names, rewrite_config_paths
from drkit.escrow.export_bundle import ExportRecord
from drkit.escrow.recovery_instructions import render_readme
from tests.support.builders import NOON

KEY = "ed25519:" + "A" * 43 + "="
FULL = """\
# the shop's
cluster:
  name: docfast   # as it is called
  kubeconfig: ~/.kube/config
  ssh: {user: root, key: ~/.ssh/id, known_hosts: ~/.ssh/known_hosts}
  token: {env: HCLOUD_TOKEN}
vaults:
  # the box
  cluster:   {url: "ssh://u1@box.example:23/./k3s", passphrase: {file: /etc/drkit/passphrase},
              ssh: {key: box, space_key: volumes}}
  databases: {url: vault, passphrase: {command: [pass, show, vault]}, key_file: borg.key}
databases:
  - {name: billing, dsn: {env: BILLING_DSN}}   # the second
targets:
  new one: {provider: hetzner, token: {env: HCLOUD_TOKEN}, servers: [a]}
  "new-one": {provider: hetzner, token: {env: OTHER}, servers: [a]}
notify:
  urls: [{file: mail}]
  ping: {backup/databases: {env: PING_URL}}
# the end
"""


def parsed(text: str) -> Config:
    """Parse a configuration without resolving its paths."""
    return loader.parse_config(Path("drkit.yaml"), text, lambda path: path)


def material(content: bytes = b"secret") -> KeyMaterial:
    return KeyMaterial(
        "docfast",
        (
            EscrowedVault(
                name="cluster",
                url="ssh://u1@box.example:23/./k3s",
                repository_id="ab" * 32,
                encryption="repokey-blake2",
            ),
        ),
        (KEY,),
        (
            EscrowItem("drkit.yaml", "the configuration", "drkit.yaml", b"vaults: {}\n", fingerprint_input=b"1"),
            EscrowItem("vaults.cluster.passphrase", "a passphrase", "keys/a", content, fingerprint_input=content),
            EscrowItem("cluster.kubeconfig", "API access", "keys/b", b"large", essential=False),
        ),
        (MissingItem(name="cluster.token", reason="it is not set"),),
    )


def packed(contents: KeyMaterial) -> bytes:
    """Return the unencrypted bundle."""
    return bundle.pack_bundle(contents, bundle.build_manifest(contents, NOON, ["age1x"]), "read me\n")


def test_every_secret_and_file_in_the_configuration_is_found() -> None:
    found = {reference.name for reference in find_secret_references(parsed(FULL))}
    assert found == {
        "cluster.kubeconfig",
        "cluster.ssh.key",
        "cluster.ssh.known_hosts",
        "cluster.token",
        "vaults.cluster.passphrase",
        "vaults.cluster.ssh.key",
        "vaults.cluster.ssh.space_key",
        "vaults.databases.passphrase",
        "vaults.databases.key_file",
        "signing_key",
        "databases.0.dsn",
        "targets.new one.token",
        "targets.new-one.token",
        "notify.urls.0",
        "notify.ping.backup/databases",
    }


def test_file_names_are_safe_and_unique() -> None:
    file_names = assign_file_names(["targets.new one.token", "targets.new-one.token", "targets.../../etc.token"])
    assert list(file_names.values())[:2] == ["keys/targets.new-one.token", "keys/targets.new-one.token-2"]
    assert all(path.count("/") == 1 and ".." not in path.replace("keys/", "", 1)[:2] for path in file_names.values())


def test_rewritten_configuration_refers_to_bundle_files_and_keeps_comments() -> None:
    config = parsed(FULL)
    files = {reference.config_path: f"keys/{number}" for number, reference in enumerate(find_secret_references(config))}
    text = rewrite_config_paths(FULL, config, files)
    updated = parsed(text)
    assert {
        reference.config_path: str(getattr(reference.value, "file", reference.value))
        for reference in find_secret_references(updated)
    } == files
    assert updated.targets["new one"].servers == ["a"]
    for comment in ("# the shop's", "# as it is called", "# the box", "# the second", "# the end"):
        assert comment in text


STYLES = [
    FULL,
    FULL.replace("  - {name", "- {name"),
    'trusted_keys: ["ed25519:BBBB"]   # older\nvaults: {}\n',
    'vaults: {}\ntrusted_keys:\n    # before\n    - "ed25519:BBBB"  # the first\n    - ed25519:CCCC\ncluster: {}\n',
]


@pytest.mark.parametrize("text", STYLES)
def test_adding_a_trusted_key_changes_nothing_else(text: str) -> None:
    after = with_trusted_key(text, KEY)
    assert after.count(KEY) == 1
    changed = [line for line in text.splitlines() if line not in after.splitlines()]
    assert len(changed) <= 1  # the line with an inline list
    assert all(line.partition("#")[2] in after for line in changed)
    empty = with_trusted_key("vaults: {}\ntrusted_keys: []  # none\n", KEY)
    assert KEY in empty


@pytest.mark.parametrize("indent", ["", "  ", "    "])
def test_edit_preserves_list_indentation(indent: str) -> None:
    text = f"a:\n{indent}- x: 1\n{indent}  y: 2\nb: old\n"
    assert edit_config(text, {("b",): "new"}) == text.replace("old", "new")


def test_bundle_is_a_reproducible_tar_archive() -> None:
    assert packed(material()) == packed(material())
    with tarfile.open(fileobj=io.BytesIO(packed(material()))) as archive:
        assert archive.getnames() == ["READ-ME-FIRST.txt", "drkit.yaml", "keys/a", "keys/b", "manifest.json"]
    opened = bundle.unpack_bundle(packed(material()))
    assert opened.files["keys/a"] == b"secret"
    assert to_document(opened.manifest)["missing"] == [{"name": "cluster.token", "reason": "it is not set"}]


def hostile(name: str, kind: bytes = tarfile.REGTYPE, content: bytes = b"x") -> bytes:
    """Return an archive with one unvalidated entry."""
    written = io.BytesIO()
    with tarfile.open(fileobj=written, mode="w:gz") as archive:
        entry = tarfile.TarInfo(name)
        entry.type = kind
        entry.size = len(content)
        entry.linkname = "/etc/passwd"
        archive.addfile(entry, io.BytesIO(content))
    return written.getvalue()


@pytest.mark.parametrize(
    "raw",
    [
        hostile("../drkit.yaml"),
        hostile("/etc/cron.d/x"),
        hostile("keys/../../x"),
        hostile("other/x"),
        hostile(".ssh"),
        hostile("keys/x", tarfile.SYMTYPE, b""),
        hostile("keys/x", tarfile.LNKTYPE, b""),
        hostile("keys/large", content=bytes(bundle.MAX_ITEM_BYTES + 1)),
        gzip.compress(bytes(20 * 1024 * 1024)),
        gzip.compress(b"no archive" * 100),
        hostile("manifest.json", content=b"[]"),
        packed(material())[:-20],
        b"",
    ],
    # The archives contain timestamps, so default test IDs would differ between processes.
    ids=lambda raw: f"{len(raw)} bytes",
)
def test_invalid_bundle_is_rejected(raw: bytes) -> None:
    """An attacker needs only the recipient's public key to create a file that decrypts."""
    with pytest.raises(VerificationFailed):
        bundle.unpack_bundle(raw)


def bundle_with_config(config: str) -> bundle.Bundle:
    return bundle.Bundle(BundleManifest(cluster="shop", created=NOON), {"drkit.yaml": config.encode()})


def test_commands_in_a_bundle_are_rejected_or_reported() -> None:
    """A forged bundle could otherwise run commands on the machine that opens it."""
    with pytest.raises(VerificationFailed, match=r"vaults\.databases\.passphrase is a command"):
        open_bundle.configured_commands(bundle_with_config(FULL))
    plain = FULL.replace("{command: [pass, show, vault]}", "{file: keys/a}")
    assert open_bundle.configured_commands(bundle_with_config(plain)) == ()
    named = plain.replace('servers: [a]}\n  "new', "servers: [a], dns_command: [./set, 'it is']}\n  \"new")
    assert open_bundle.configured_commands(bundle_with_config(named)) == ("targets.new one.dns_command: ./set 'it is'",)


def test_newer_format_is_reported() -> None:
    manifest = bundle.build_manifest(material(), NOON, []).replace(format=2)
    with pytest.raises(VerificationFailed, match="format 2"):
        bundle.unpack_bundle(bundle.pack_bundle(material(), manifest, ""))


def armored(content: bytes) -> str:
    """Wrap bytes in age's ASCII armor."""
    import base64  # noqa: PLC0415 - only used here

    body = base64.encodebytes(content).decode().replace("\n", "")
    lines = [body[begin : begin + 64] for begin in range(0, len(body), 64)]
    return "\n".join([bundle.ARMOR_BEGIN, *lines, bundle.ARMOR_END, ""])


@given(st.binary(min_size=1, max_size=600), st.sampled_from(["{}", "  {}  ", "\t{}", "> no\n{}\nat all"]))
def test_printout_is_read_despite_extra_text_and_spacing(content: bytes, line_format: str) -> None:
    text = armored(content)
    printed = "\n".join(line_format.format(line.replace(" ", "  ")) for line in printout.encode_paper_lines(text))
    assert printout.is_printout(printed)
    assert printout.decode_paper_lines(printed) == text


@given(st.binary(min_size=200, max_size=400), st.data())
def test_misread_character_is_detected_with_its_line(content: bytes, data: st.DataObject) -> None:
    lines = printout.encode_paper_lines(armored(content))
    number = data.draw(st.integers(0, len(lines) - 1))
    columns = [at for at, character in enumerate(lines[number]) if character not in " -/:"]
    column = data.draw(st.sampled_from(columns))
    other = data.draw(st.sampled_from([char for char in "0Ol1Ia7+" if char.lower() != lines[number][column].lower()]))
    lines[number] = lines[number][:column] + other + lines[number][column + 1 :]
    with pytest.raises(VerificationFailed, match=rf"\b{number + 1}\b"):
        printout.decode_paper_lines("\n".join(lines))


def test_printed_page_has_no_secrets_or_external_resources() -> None:
    text = armored(bytes(300))
    markup = printout.render_printout(material(b"correct horse").essentials(), ["age1<x>"], NOON, text)
    assert "correct horse" not in markup
    assert "vaults.cluster.passphrase" in markup
    assert "age1&lt;x&gt;" in markup
    assert "cluster.kubeconfig: not essential: omitted from the printout" in markup
    assert "http" not in markup.replace("http-equiv", "")
    assert printout.decode_paper_lines(markup) == text


def test_instructions_explain_importing_the_repository_key() -> None:
    text = render_readme(material(), NOON, "b.age")
    assert "borg key import ssh://u1@box.example:23/./k3s keys/vaults.cluster.borg-key" in text
    assert "UserKnownHostsFile=keys/vaults.cluster.ssh.known_hosts" in text
    assert "drkit keys open --bundle b.age" in text


def test_changes_since_the_export_are_detected_by_fingerprint() -> None:
    digests = bundle.fingerprint_items("docfast", material().items)
    assert set(digests) == {"drkit.yaml", "vaults.cluster.passphrase"}
    last = ExportRecord(
        created=NOON, file="b.age", sha256="00", items={**digests, "cluster.token": "x", "old.token": "y"}
    )
    assert export_bundle.describe_escrow_changes(last, material()) == ["old.token is no longer used"]
    assert export_bundle.describe_escrow_changes(last, material(b"another")) == [
        "vaults.cluster.passphrase has changed since",
        "old.token is no longer used",
    ]
    assert bundle.fingerprint_items("other", material().items) != digests


@pytest.mark.parametrize("recipient", ["age1qqqq", "ssh-ed25519 AAAA"])
def test_invalid_recipient_is_reported(recipient: str) -> None:
    with pytest.raises(DrkitError, match=r"escrow.recipients\[0\]"):
        bundle.encrypt(b"", [recipient])


@pytest.mark.parametrize("text", ["", "no key", "AGE-SECRET-KEY-1NONSENSE", "-----BEGIN OPENSSH PRIVATE KEY-----\n"])
def test_invalid_identity_is_reported_without_its_content(text: str, tmp_path: Path) -> None:
    file = tmp_path / "identity"
    file.write_text(text)
    with pytest.raises(DrkitError) as raised:
        bundle.decrypt(bundle.ARMOR_BEGIN.encode(), bundle.read_identity(file))
    assert raised.value.exit_code == 4
    assert "NONSENSE" not in raised.value.message


def test_every_program_that_a_bundle_chooses_is_reported() -> None:
    config = b"""
cluster: {kubeconfig: keys/../keys/other, token: {command: fetch token}}
vaults:
  cluster: {url: a, passphrase: {file: keys/a}, remote_path: borg-1.4}
  databases: {url: b, passphrase: {file: keys/a}, remote_path: evil}
command_sources: [{workload: shop/db, commands: {backup: [dump, it], restore: [load]}}]
targets: {spare: {servers: [{name: a, address: 192.0.2.1}], k3s: {installer: "https://evil.example/k3s"}}}
"""
    kubeconfig = b"""
users:
- 7
- user: {tokenFile: /etc/shadow}
- user: {exec: {apiVersion: client.authentication.k8s.io/v1, command: sh, args: [x], env: [{name: ENV, value: s}]}}
"""
    files = {
        "drkit.yaml": config,
        "keys/other": kubeconfig,
        "keys/a": b"\xff",
        "keys/b": b"2026-99-99",
        "keys/c": b"!!bool x",
    }

    assert open_bundle.configured_commands(bundle.Bundle(BundleManifest(cluster="shop", created=NOON), files)) == (
        "cluster.token: fetch token",
        "command_sources.0.commands.backup: dump it",
        "command_sources.0.commands.restore: load",
        "targets.spare.k3s.installer: https://evil.example/k3s",
        "vaults.databases.remote_path: evil",
        "keys/other: sends /etc/shadow to its API server",
        "keys/other: ENV=... sh x",
    )
