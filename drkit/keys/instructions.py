"""What somebody does who has nothing but a bundle: the text in it, and the steps on the page. Pure."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.keys.bundle import KEYS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.keys.bundle import Material, Missing, VaultFacts

OPEN = "drkit keys open --bundle {bundle} --identity IDENTITY --into /dev/shm/escrow"


def steps(bundle: str) -> list[tuple[str, str]]:
    """Return the recovery steps as (instruction, command) pairs. The command may be empty."""
    return [
        ("Install drkit on a Linux machine that you trust.", ""),
        (
            "Fetch the identity: the private key of one of the recipients. It is stored separately from this bundle.",
            "",
        ),
        (
            "Open the bundle in /dev/shm, which is in memory. (Without drkit: age -d -i IDENTITY BUNDLE | tar -xz)",
            OPEN.format(bundle=bundle),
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


def readme(material: Material, made: str, bundle: str) -> str:
    """Return the instructions that are included in the bundle. ``created`` is in UTC."""
    return "\n".join(_lines(material, made, bundle)) + "\n"


def _lines(material: Material, made: str, bundle: str) -> Iterator[str]:
    yield f"Escrow of the cluster {material.cluster}, exported {made}"
    yield ""
    yield "This bundle contains all keys to the backups. Anyone who has it can read and delete them."
    yield "Use drkit.yaml from this directory: it refers to the files in keys/."
    yield ""
    for number, (instruction, command) in enumerate(steps(bundle), 1):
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
        yield f"  {item.file}: {item.what}"
    yield from _missing(material.missing)


def vault_lines(vault: VaultFacts) -> Iterator[str]:
    """Yield a vault's description and the command that restores its Borg key."""
    repository = (
        f" ({vault.encryption}, repository {vault.repository_id})" if vault.repository_id else " (no repository yet)"
    )
    yield f"  {vault.name}: {vault.url}{repository}"
    if vault.newest_point:
        yield f"    Newest recovery point at export: {vault.newest_point}"
    if vault.encryption.startswith("repokey"):
        yield "    The key is stored in the repository. If it is damaged, import the copy from this bundle:"
        yield f"       {_ssh(vault)}borg key import {shlex.quote(vault.url)} {KEYS}/vaults.{vault.name}.borg-key"


def _ssh(vault: VaultFacts) -> str:
    if urlsplit(vault.url).scheme != "ssh":
        return ""
    prefix = f"{KEYS}/vaults.{vault.name}.ssh"
    return f"BORG_RSH='ssh -i {prefix}.key -o UserKnownHostsFile={prefix}.known_hosts' "


def _missing(missing: tuple[Missing, ...]) -> Iterator[str]:
    if missing:
        yield ""
        yield "Not included"
        for item in missing:
            yield f"  {item.name}: {item.why}"
