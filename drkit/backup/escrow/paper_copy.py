"""The printable copy of an escrow bundle, and the recovery instructions that it shares with the README.

The page is self-contained HTML and shows secrets only in encrypted form. The bundle is printed as lines such as
``12/85: YWdl LWVu Y3J5 … - 9f3c``: line number, line count, groups of age's armor, and the CRC-16 (CCITT) of all three
in hex. The armor contains no hyphen, so the checksum is unambiguous.
"""

from __future__ import annotations

import binascii
import hashlib
import re
import shlex
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.backup.escrow import bundle
from drkit.backup.escrow.bundle import KEYS
from drkit.common.errors import VerificationFailed
from drkit.common.html import html_list, html_start, html_table
from drkit.common.text_format import escape_html, join_truncated

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.backup.escrow.bundle import EscrowedVault, KeyMaterial 


_STYLE = Path(__file__).with_name("paper_copy.css")
_TRANSCRIPT_FILE = "LINES.txt"

_GROUP_LENGTH = 8
_LINE = re.compile(
    r"^\s*(\d{1,5})\s*/\s*(\d{1,5})\s*:\s*([A-Za-z0-9+/= \t]+?)\s*-\s*([0-9a-fA-F]{4})\s*$", re.MULTILINE
)
_MAX_SHOWN = 20

OPEN_COMMAND = "drkit keys open --bundle {bundle} --identity IDENTITY --into /dev/shm/escrow"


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
