"""Export of escrow bundles as a file or on paper, and the local record of the last export.

Secrets are encrypted before anything is written to disk. The record contains only fingerprints.

The printable page is self-contained HTML. The bundle is printed as lines such as ``12/85: YWdl LWVu Y3J5 … - 9f3c``:
line number, line count, groups of age's armor, and the CRC-16 (CCITT) of all three in hex. The armor contains no
hyphen, so the checksum is unambiguous.
"""

from __future__ import annotations

import binascii
import hashlib
import json
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from pydantic import TypeAdapter

from drkit import __version__
from drkit.backup.escrow import bundle
from drkit.backup.escrow.bundle import KEYS, EscrowedVault, EscrowItem, KeyMaterial, MissingItem, fingerprint_items
from drkit.backup.escrow.collect_keys import collect_key_material
from drkit.common import state
from drkit.common.clock import format_timestamp
from drkit.common.config import loader
from drkit.common.config.model import Config
from drkit.common.errors import ConfigurationError, VerificationFailed
from drkit.common.html import html_list, html_start, html_table
from drkit.common.text_format import escape_html, join_truncated
from drkit.vault.points import archive_names

MAX_PRINTED_LINES = 240
"""About four pages. A larger bundle is printed with its essential items only."""

_NOT_NEEDED_TO_RESTORE = (".prune_key", ".prune_token", ".borg-key")
"""Credentials for pruning belong on another machine, and a Borg key is missing only without a repository."""
_HINT = "export a bundle and store it away from this machine: drkit keys export"


_STYLE = Path(__file__).with_name("paper_copy.css")
_TRANSCRIPT_FILE = "LINES.txt"

_GROUP_LENGTH = 8
_LINE = re.compile(
    r"^\s*(\d{1,5})\s*/\s*(\d{1,5})\s*:\s*([A-Za-z0-9+/= \t]+?)\s*-\s*([0-9a-fA-F]{4})\s*$", re.MULTILINE
)
_MAX_SHOWN = 20

OPEN_COMMAND = "drkit keys open --bundle {bundle} --identity IDENTITY --into /dev/shm/escrow"


@dataclass(frozen=True)
class EscrowExport:
    """The result of an export. ``sha256`` is that of the bundle file, or else of the printed bundle."""

    bundle: Path | None
    printable: Path | None
    sha256: str
    recipients: tuple[str, ...]
    items: tuple[EscrowItem, ...]
    missing: tuple[MissingItem, ...]

    def as_json(self) -> dict[str, Any]:
        return {
            "bundle": None if self.bundle is None else str(self.bundle),
            "printable": None if self.printable is None else str(self.printable),
            "sha256": self.sha256,
            "recipients": list(self.recipients),
            "items": [{"name": item.name, "file": item.file, "description": item.description} for item in self.items],
            "missing": [asdict(item) for item in self.missing],
        }


@dataclass(frozen=True)
class _EncryptedBundle:
    material: KeyMaterial
    armored: str

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.armored.encode()).hexdigest()


def export_escrow(
    config: Config, config_file: Path, bundle_file: Path | None, printable: Path | None, now: datetime
) -> EscrowExport:
    """Atomically write an escrow bundle, a printable page or both, and record their fingerprints.

    Raises:
        ConfigurationError: there is no recipient, a passphrase is missing, or a file cannot be written.
        DrkitError: a vault cannot be reached or opened.
    """
    text = loader.read_config_text(config_file)
    _require_parent_directory(bundle_file, "--to")
    _require_parent_directory(printable, "--printable")
    bundle.encrypt(b"", config.escrow.recipients)  # validate the recipients before contacting the vaults
    material, created = collect_key_material(config, text), format_timestamp(now)
    encrypted = _encrypt_bundle(config, material, created, bundle_file)
    if bundle_file is not None:
        _write(bundle_file, encrypted.armored, "--to")
    if printable is not None:
        printed = encrypted
        if len(encode_paper_lines(encrypted.armored)) > MAX_PRINTED_LINES:
            printed = _encrypt_bundle(config, material.essentials(), created)
        page = render_paper_copy(printed.material, config.escrow.recipients, created, printed.armored)
        _write(printable, page, "--printable")
        encrypted = printed if bundle_file is None else encrypted
    written = bundle_file or printable
    items = fingerprint_items(config.cluster.name, encrypted.material.items)
    needed = tuple(item.name for item in material.missing if not item.name.endswith(_NOT_NEEDED_TO_RESTORE))
    record = ExportRecord(created, str(written and written.absolute()), encrypted.sha256, items, needed)
    write_export_record(config.cluster.name, record)
    recipients, missing = tuple(config.escrow.recipients), encrypted.material.missing
    return EscrowExport(bundle_file, printable, encrypted.sha256, recipients, encrypted.material.items, missing)


def _encrypt_bundle(config: Config, material: KeyMaterial, created: str, file: Path | None = None) -> _EncryptedBundle:
    manifest = bundle.build_manifest(material, created, __version__, config.escrow.recipients)
    text = render_readme(material, created, file.name if file else "LINES.txt")
    packed = bundle.pack_bundle(material, manifest, text)
    return _EncryptedBundle(material, bundle.encrypt(packed, config.escrow.recipients))


def _require_parent_directory(file: Path | None, option: str) -> None:
    """Refuse to create the directory, which may be the mount point of an unplugged USB drive."""
    if file is not None and not file.resolve().parent.is_dir():
        raise ConfigurationError(f"{option} {file}: there is no directory {file.parent}", "is it mounted?")


def _write(file: Path, text: str, option: str) -> None:
    try:
        state.write_durably(file.resolve(), text)
    except OSError as error:
        raise ConfigurationError(f"{option} {file}: cannot be written: {error.strerror}") from error


def default_bundle_path(config: Config) -> Path:
    """Return the default bundle path, relative to the working directory."""
    return Path(f"{archive_names.slug(config.cluster.name)}.escrow.age")


@dataclass(frozen=True)
class ExportRecord:
    """The last export: its time (UTC), file, SHA-256 and item fingerprints by name."""

    created: str
    file: str
    sha256: str
    items: dict[str, str]
    missing: tuple[str, ...] = ()
    """The secrets that a restore may need and that could not be included."""


def _record_path(cluster: str) -> Path:
    return state.state_dir() / "escrow" / f"{archive_names.slug(cluster)}.json"


def write_export_record(cluster: str, record: ExportRecord) -> None:
    """Replace this machine's record of the last export."""
    state.write_durably(_record_path(cluster), json.dumps(asdict(record), indent=2))


def read_export_record(cluster: str) -> ExportRecord | None:
    """Return the record of the last export, or None if it is missing or unreadable."""
    try:
        return TypeAdapter(ExportRecord).validate_json(_record_path(cluster).read_bytes())
    except (OSError, ValueError):
        return None


def outdated_items(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return the names of the items that were added or changed since the export."""
    return _changed_names(record, fingerprint_items(current.cluster, current.items))


def _changed_names(record: ExportRecord, hashes: Mapping[str, str]) -> list[str]:
    return [name for name, fingerprint in hashes.items() if record.items.get(name) != fingerprint]


def describe_escrow_changes(record: ExportRecord, current: KeyMaterial) -> list[str]:
    """Return a message for each item that changed since the export.

    Items that cannot be read now are ignored, because other checks report them.
    """
    hashes = fingerprint_items(current.cluster, current.items)
    messages = [
        f"{name} is not in the bundle" if name not in record.items else f"{name} has changed since"
        for name in _changed_names(record, hashes)
    ]
    unreadable = {item.name for item in current.missing}
    return messages + [
        f"{name} is no longer used" for name in record.items if name not in hashes and name not in unreadable
    ]


@dataclass(frozen=True)
class EscrowComparison:
    """The last export and its differences from the current keys."""

    last: ExportRecord | None
    differences: tuple[str, ...]

    @property
    def ok(self) -> bool:
        """Whether an up-to-date escrow exists."""
        return self.last is not None and not self.differences and not self.last.missing

    @property
    def message(self) -> str:
        if self.last is None:
            return "no escrow: if this machine is lost, so are the keys to the backups"
        if self.differences:
            return f"the escrow of {self.last.created} is out of date: {'; '.join(self.differences)}"
        if self.last.missing:
            return f"the escrow of {self.last.created} is missing {', '.join(self.last.missing)}"
        return f"exported {self.last.created}, and nothing has changed since"

    @property
    def hint(self) -> str:
        return "" if self.ok else _HINT


def compare_escrow(config: Config, config_text: str) -> EscrowComparison:
    """Compare the current keys with the last export from this machine.

    Raises:
        DrkitError: see ``collect_key_material``.
    """
    last = read_export_record(config.cluster.name)
    if last is None:
        return EscrowComparison(None, ())
    return EscrowComparison(last, tuple(describe_escrow_changes(last, collect_key_material(config, config_text))))


def render_paper_copy(material: KeyMaterial, recipients: Sequence[str], created: str, armored: str) -> str:
    """Return the HTML page for an armored bundle. Only the names in ``material`` are shown."""
    return "\n".join(_page_html(material, recipients, created, armored)) + "\n"


def _page_html(material: KeyMaterial, recipients: Sequence[str], created: str, armored: str) -> Iterator[str]:
    yield from html_start(f"Escrow of the cluster {material.cluster}", _STYLE)
    yield (
        f"<p>Exported {escape_html(created)}. To open the backups, you "
        "need this page <b>and</b> a recipient's identity.</p>"
    )
    yield '<p>The identity is kept at: <span class="write">&nbsp;</span></p>'
    printed = encode_paper_lines(armored)
    yield from _steps_html(len(printed))
    yield from html_table(
        "Vaults",
        (("vault", 0), ("address", 0), ("Borg repository", 0)),
        (
            (vault.name, vault.url, f"{vault.repository_id} {vault.encryption}".strip() or "none yet")
            for vault in material.vaults
        ),
    )
    yield from html_list("Recipients", recipients)
    yield from html_list("Included", [f"{item.name}: {item.description}" for item in material.items])
    yield from html_list("Not included", [f"{item.name}: {item.reason}" for item in material.missing])
    yield f"<h2>The bundle, {len(printed)} lines</h2>"
    sha256 = hashlib.sha256(armored.encode()).hexdigest()
    yield f"<p>SHA-256 of the bundle, as recorded by drkit: <code>{sha256}</code></p>"
    yield '<pre class="lines">'
    yield from printed
    yield "</pre>\n</main>\n</body>\n</html>"


def _steps_html(count: int) -> Iterator[str]:
    yield "<h2>What to do with this page</h2>\n<ol>"
    yield (
        f"<li>Copy the lines at the end of this page into a text file: <code>{_TRANSCRIPT_FILE}</code> "
        "Use the text recognition of a phone or scanner. Each line ends with a checksum, and drkit keys open lists "
        f"the misread lines, so you only need to correct those. Typing works too: {count} lines, about a minute each. "
        "Spaces are ignored; case matters.</li>"
    )
    for instruction, command in recovery_steps(_TRANSCRIPT_FILE):
        code = f"<code>{escape_html(command)}</code>" if command else ""
        yield f"<li>{escape_html(instruction)}{code}</li>"
    yield "</ol>"


def encode_paper_lines(armored: str) -> list[str]:
    """Return the numbered, checksummed lines for an armored bundle."""
    body = armored.removeprefix(bundle.ARMOR_BEGIN).strip().removesuffix(bundle.ARMOR_END).split()
    encoded = []
    for number, text in enumerate(body, 1):
        groups = " ".join(text[begin : begin + _GROUP_LENGTH] for begin in range(0, len(text), _GROUP_LENGTH))
        encoded.append(f"{number:3}/{len(body)}: {groups} - {_checksum(number, len(body), text)}")
    return encoded


def _checksum(number: int, count: int, text: str) -> str:
    return f"{binascii.crc_hqx(f'{number}/{count}:{text}'.encode(), 0xFFFF):04x}"


def is_paper_copy(text: str) -> bool:
    """Return whether the text contains a line of a paper copy."""
    return _LINE.search(text) is not None


def decode_paper_lines(text: str) -> str:
    """Rebuild the armored bundle from typed or scanned lines, ignoring any other text.

    Raises:
        VerificationFailed: lines are missing or misread. The message lists them.
    """
    valid: dict[int, str] = {}
    counts: set[int] = set()
    for number, count, groups, checksum in _LINE.findall(text):
        plain = "".join(groups.split())
        if _checksum(int(number), int(count), plain) == checksum.lower():
            valid[int(number)] = plain
            counts.add(int(count))
    if len(counts) != 1:
        raise VerificationFailed(
            "the lines come from several pages" if counts else "no line has a valid checksum",
            "use the lines of one page, and watch for 0/O and 1/l/I",
        )
    count = counts.pop()
    missing = sorted(set(range(1, count + 1)) - valid.keys())
    if missing:
        raise VerificationFailed(
            f"missing or misread lines (of {count}): {join_truncated([str(line) for line in missing], _MAX_SHOWN)}",
            "compare these lines with the page, and watch for 0/O and 1/l/I",
        )
    return "\n".join([bundle.ARMOR_BEGIN, *(valid[number] for number in range(1, count + 1)), bundle.ARMOR_END, ""])


def recovery_steps(bundle_name: str) -> list[tuple[str, str]]:
    """Return the recovery steps as (instruction, command) pairs. The command may be empty."""
    return [
        ("Install drkit on a Linux machine that you trust.", ""),
        (
            "Fetch the identity: the private key of one of the recipients. It is stored separately from this bundle.",
            "",
        ),
        (
            "Open the bundle in /dev/shm, which is in memory. (Without drkit: age -d -i IDENTITY BUNDLE | tar -xz)",
            OPEN_COMMAND.format(bundle=bundle_name),
        ),
        ("Test the connections and list the recovery points.", "cd /dev/shm/escrow && drkit check && drkit points"),
        ("Review the restore plan, then restore.", "drkit restore --to TARGET --plan && drkit restore --to TARGET"),
        (
            "If no target in drkit.yaml is usable, extract the dumps and files into a directory.",
            "drkit restore --into DIRECTORY",
        ),
        (
            "Finally, rotate the exposed passphrases, signing key, tokens and SSH keys, and export a new bundle.",
            "drkit keys rotate passphrase VAULT && drkit keys rotate signing-key && drkit keys export",
        ),
    ]


def render_readme(material: KeyMaterial, created: str, bundle_name: str) -> str:
    """Return the instructions that are included in the bundle. ``created`` is in UTC."""
    return "\n".join(_readme_lines(material, created, bundle_name)) + "\n"


def _readme_lines(material: KeyMaterial, created: str, bundle_name: str) -> Iterator[str]:
    yield f"Escrow of the cluster {material.cluster}, exported {created}"
    yield ""
    yield "This bundle contains all keys to the backups. Anyone who has it can read and delete them."
    yield "Use drkit.yaml from this directory: it refers to the files in keys/."
    yield ""
    for number, (instruction, command) in enumerate(recovery_steps(bundle_name), 1):
        yield f"{number}. {instruction}"
        if command:
            yield f"       {command}"
    yield ""
    yield "Vaults"
    for vault in material.vaults:
        yield from vault_lines(vault)
    yield ""
    yield "Files"
    for item in material.items:
        yield f"  {item.file}: {item.description}"
    if material.missing:
        yield ""
        yield "Not included"
        for missing in material.missing:
            yield f"  {missing.name}: {missing.reason}"


def vault_lines(vault: EscrowedVault) -> Iterator[str]:
    """Yield a vault's description and the command that restores its Borg key."""
    repository = (
        f" ({vault.encryption}, repository {vault.repository_id})" if vault.repository_id else " (no repository yet)"
    )
    yield f"  {vault.name}: {vault.url}{repository}"
    if vault.newest_point:
        yield f"    Newest recovery point at export: {vault.newest_point}"
    if vault.encryption.startswith("repokey"):
        yield "    The key is stored in the repository. If it is damaged, import the copy from this bundle:"
        yield (
            f"       {_borg_rsh_prefix(vault)}borg key import "
            f"{shlex.quote(vault.url)} {KEYS}/vaults.{vault.name}.borg-key"
        )


def _borg_rsh_prefix(vault: EscrowedVault) -> str:
    if urlsplit(vault.url).scheme != "ssh":
        return ""
    prefix = f"{KEYS}/vaults.{vault.name}.ssh"
    return f"BORG_RSH='ssh -i {prefix}.key -o UserKnownHostsFile={prefix}.known_hosts' "
