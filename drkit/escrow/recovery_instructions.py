"""The instructions that come with an escrow bundle."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from datetime import datetime
from urllib.parse import urlsplit

from drkit.common.clock import format_timestamp
from drkit.escrow.bundle import KEYS, EscrowedVault, KeyMaterial

OPEN_COMMAND = "drkit keys open --bundle {bundle} --identity IDENTITY --output /dev/shm/escrow"


def recovery_steps(bundle_name: str) -> list[tuple[str, str]]:
    """Return the recovery steps as (instruction, command) pairs. The command may be empty."""
    return [
        ("Install drkit on a Linux machine that you trust.", ""),
        (
            "Fetch the identity: the private key of one of the recipients. It is stored separately from this bundle.",
            "",
        ),
        (
            "If the cluster is lost, this restores it and protects it again. Add --plan to only see the steps.",
            f"drkit restore --escrow {bundle_name} --identity IDENTITY --to new-cluster",
        ),
        (
            "Otherwise open the bundle in memory. (Without drkit: age -d -i IDENTITY BUNDLE | tar -xz)",
            OPEN_COMMAND.format(bundle=bundle_name),
        ),
        ("If the cluster is running, back it up from this machine.", "cd /dev/shm/escrow && drkit adopt"),
        (
            "If no target in drkit.yaml is usable, extract the dumps and files into a directory.",
            "drkit extract --output DIRECTORY",
        ),
        (
            "Finally, rotate the exposed passphrases, signing key, tokens and SSH keys, and export a new bundle.",
            "drkit keys rotate passphrase VAULT && drkit keys rotate signing-key && drkit keys export",
        ),
    ]


def render_readme(material: KeyMaterial, created: datetime, bundle_name: str) -> str:
    """Return the instructions that are included in the bundle."""
    return "\n".join(_readme_lines(material, created, bundle_name)) + "\n"


def _readme_lines(material: KeyMaterial, created: datetime, bundle_name: str) -> Iterator[str]:
    yield f"Escrow of the cluster {material.cluster}, exported {format_timestamp(created)}"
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
