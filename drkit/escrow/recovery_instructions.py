"""The instructions that come with an escrow bundle.

The bundle is an encrypted file with the configuration and all keys, for the day when drkit's machine is lost. An export
writes the steps into its ``READ-ME-FIRST.txt``, and onto the printable page. No command here is run by drkit.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple
from urllib.parse import urlsplit

from drkit.common.clock import format_timestamp
from drkit.escrow.bundle import KEYS, EscrowedVault, KeyMaterial


class Instruction(NamedTuple):
    """One step for the user to take, and its command if there is one."""

    text: str
    command: str = ""


def recovery_steps(bundle_name: str) -> list[Instruction]:
    """Return what the user does with the bundle in the file ``bundle_name`` after a disaster."""
    return [
        Instruction("Install drkit on a Linux machine that you trust."),
        Instruction(
            "Fetch the identity: the private key of one of the recipients. It is stored separately from this bundle."
        ),
        Instruction(
            "If the cluster is lost, this restores it and protects it again. Add --plan to only see the steps.",
            f"drkit restore --escrow {bundle_name} --identity IDENTITY --to new-cluster",
        ),
        Instruction(
            "Otherwise open the bundle in memory. (Without drkit: age -d -i IDENTITY BUNDLE | tar -xz)",
            f"drkit keys open --bundle {bundle_name} --identity IDENTITY --output /dev/shm/escrow",
        ),
        Instruction(
            "If the cluster is running, back it up from this machine.",
            "cd /dev/shm/escrow && drkit adopt",
        ),
        Instruction(
            "If no target in drkit.yaml is usable, extract the dumps and files into a directory.",
            "drkit extract --output DIRECTORY",
        ),
        Instruction(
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
    for number, step in enumerate(recovery_steps(bundle_name), start=1):
        yield f"{number}. {step.text}"
        if step.command:
            yield f"       {step.command}"

    yield ""
    yield "Vaults"
    for vault in material.vaults:
        yield from _vault_lines(vault)

    yield ""
    yield "Files"
    for item in material.items:
        yield f"  {item.file}: {item.description}"

    if material.missing:
        yield ""
        yield "Not included"
        for missing in material.missing:
            yield f"  {missing.name}: {missing.reason}"


def _vault_lines(vault: EscrowedVault) -> Iterator[str]:
    if vault.repository_id:
        yield f"  {vault.name}: {vault.url} ({vault.encryption}, repository {vault.repository_id})"
    else:
        yield f"  {vault.name}: {vault.url} (no repository yet)"

    if vault.newest_point:
        yield f"    Newest recovery point at export: {vault.newest_point}"

    if vault.encryption.startswith("repokey"):
        yield "    The key is stored in the repository. If it is damaged, import the one from this bundle:"
        yield f"       {_key_import_command(vault)}"


def _key_import_command(vault: EscrowedVault) -> str:
    """Return the command that restores a vault's Borg key, when it is run in the bundle's directory."""
    prefix = f"{KEYS}/vaults.{vault.name}"
    command = f"borg key import {shlex.quote(vault.url)} {prefix}.borg-key"
    if urlsplit(vault.url).scheme != "ssh":
        return command

    return f"BORG_RSH='ssh -i {prefix}.ssh.key -o UserKnownHostsFile={prefix}.ssh.known_hosts' {command}"
