"""``drkit keys``: export, check, open, rotate.

The *bundle* is the escrow bundle: one encrypted file with ``drkit.yaml`` and all keys. An *identity* is a private key
that opens it. With the Helm chart, ``share_keys`` writes changed keys and the bundle's state to the cluster's Secrets.
Without the chart, it does nothing.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from drkit.cli.common import (
    PARTIAL_FAILURE,
    ConfigOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_line,
    print_lines,
    reporter,
    show_json,
)
from drkit.cli.completion import complete_vaults
from drkit.cli.forwarding import share_keys
from drkit.common.clock import format_timestamp
from drkit.common.text_format import printable, printable_message

_BUNDLE_OPTION = typer.Option(
    "--bundle", metavar="FILE", help="An exported bundle, or a text file typed from its printout."
)
_IDENTITY_OPTION = typer.Option("--identity", metavar="FILE", help="A recipient's age identity or SSH private key.")


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12, 13, 14), no_args_is_help=True)
    group.callback()(keys)
    group.command("export", epilog=exit_codes_help(3, 10, 11, 12))(export)
    group.command("check", epilog=exit_codes_help(10, 11, 12, 13))(check)
    group.command("open", epilog=exit_codes_help(12, 13, 14))(open_)

    rotate_group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(10, 11, 12), no_args_is_help=True)
    rotate_group.callback()(rotate)
    rotate_group.command("passphrase", epilog=exit_codes_help(10, 11, 12))(rotate_passphrase)
    rotate_group.command("signing-key", epilog=exit_codes_help(12))(rotate_signing_key)

    group.add_typer(rotate_group, name="rotate")
    app.add_typer(group, name="keys")


def keys() -> None:
    """Export, verify and rotate the keys to the backups."""


@handle_errors
def export(
    output: Annotated[
        Path | None, typer.Option("--output", metavar="FILE", help="Default: CLUSTER.escrow.age, in this directory.")
    ] = None,
    printout: Annotated[
        Path | None,
        typer.Option(
            "--printable", metavar="FILE.html", help="Write a page to print. Add --output to write the bundle too."
        ),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Export the configuration and keys as an encrypted bundle.

    The bundle contains everything needed to restore from a new machine. Only escrow.recipients can decrypt it.
    """
    from drkit.common.clock import SystemClock
    from drkit.escrow import export_bundle
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    if output is None and printout is None:
        output = export_bundle.default_bundle_path(config)

    result = export_bundle.export_escrow(config, file, output, printout, SystemClock().now())
    share_keys(config_file)

    if as_json:
        show_json(result)
    else:
        lines = [f"written: {printable(str(path))}" for path in (result.bundle, result.printable) if path is not None]
        lines.append(f"items: {len(result.items)}, recipients: {len(result.recipients)}")
        lines.append(f"SHA-256: {result.sha256}")

        if result.missing:
            lines.extend(_describe_missing(item.name, item.reason) for item in result.missing)
            lines.append("next: provide what is not included, and export again")
        else:
            lines.append("next: test that it opens the vaults: drkit keys check --identity PRIVATE_KEY")
            lines.append("then move the bundle and the private key off this machine, to two places")

        print_lines(lines)

    if result.missing:
        raise typer.Exit(PARTIAL_FAILURE)


def _describe_missing(name: str, reason: str) -> str:
    return printable_message(f"NOT INCLUDED: {name}: {reason}")


@handle_errors
def check(
    bundle: Annotated[Path | None, _BUNDLE_OPTION] = None,
    identity: Annotated[Path | None, _IDENTITY_OPTION] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Verify that a bundle opens the vaults.

    Without --identity, only check that the last export is up to date.
    """
    if identity is None:
        _check_up_to_date(config_file, bundle, as_json=as_json)
    else:
        _check_opens_vaults(config_file, bundle, identity, as_json=as_json)


def _check_up_to_date(config_file: Path | None, bundle: Path | None, *, as_json: bool) -> None:
    from drkit.escrow.check_bundle import check_last_export
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    result = check_last_export(config, file, bundle)

    if as_json:
        show_json(result)
    else:
        print_line(f"escrow: {printable_message(result.message)}")
        print_line("decryption was not tested; run: drkit keys check --identity FILE")


def _check_opens_vaults(config_file: Path | None, bundle: Path | None, identity: Path, *, as_json: bool) -> None:
    from drkit.escrow.bundle import read_identity
    from drkit.escrow.check_bundle import last_bundle_file, verify_bundle
    from drkit.vault.site import read_own_config

    if bundle is None:
        config, _ = read_own_config(config_file)
        bundle = last_bundle_file(config)

    verified = verify_bundle(bundle, read_identity(identity))
    share_keys(config_file)

    if as_json:
        show_json(verified)
        return

    print_line(f"decrypted the bundle created at {format_timestamp(verified.created)}")
    for result in verified.vaults:
        point = f" ({result.point})" if result.point else ""
        print_line(printable_message(f"vault {result.vault}: {result.message}{point}"))
    print_lines(_describe_missing(item.name, item.reason) for item in verified.missing)


@handle_errors
def open_(
    bundle: Annotated[Path, _BUNDLE_OPTION],
    identity: Annotated[Path, _IDENTITY_OPTION],
    into: Annotated[
        Path,
        typer.Option(
            "--output", metavar="DIR", help="Directory to create. Use /dev/shm/… to keep the keys off the disk."
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Decrypt a bundle's drkit.yaml and keys into a directory.

    This is the first step of a recovery on a new machine. The files are written unencrypted.
    """
    from drkit.escrow.bundle import README, read_identity
    from drkit.escrow.open_bundle import open_escrow

    opened = open_escrow(bundle, read_identity(identity), into)
    if as_json:
        show_json(opened)
        return

    for command in opened.runs:
        print_line(f"check that you trust what the bundle runs: {printable(command)}")

    print_line(f"written, unencrypted: {printable(str(into))}")
    print_line(f"next: read {printable(str(into / README))}, then run in that directory: drkit points")


def rotate() -> None:
    """Change a passphrase or the signing key.

    An interrupted rotation keeps both the old and the new secret. Run the command again to finish it.
    """


@handle_errors
def rotate_passphrase(
    vault: Annotated[
        str, typer.Argument(metavar="VAULT", autocompletion=complete_vaults, help="The vault's name in drkit.yaml.")
    ],
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Change a vault's passphrase.

    Other vaults that use the same passphrase file are changed too.
    """
    from drkit.common.config_location import find_config
    from drkit.config.loader import load_config
    from drkit.escrow.key_rotation import replace_passphrase

    config = load_config(find_config(config_file))
    changed_vaults = replace_passphrase(config, vault, reporter())
    share_keys(config_file)

    if as_json:
        show_json({"changed": changed_vaults})
        return

    names = ", ".join(changed_vaults) or "no vault, there is no repository yet"
    print_line(f"the new passphrase opens: {names}")
    print_line("copy it to every other machine that uses these vaults, then export a new bundle: drkit keys export")


@handle_errors
def rotate_signing_key(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Replace the signing key.

    Recovery points signed with the old key remain trusted. After a theft, see `drkit runbook drkit-machine-stolen`.
    """
    from drkit.common.config_location import find_config
    from drkit.escrow.key_rotation import replace_signing_key

    rotation = replace_signing_key(find_config(config_file), reporter())
    share_keys(config_file)

    if as_json:
        show_json(rotation)
        return

    print_line(
        f"recovery points are signed with {rotation.new} from now on; {rotation.old} stays trusted for older ones"
    )
    print_line("add the new key to trusted_keys on every other machine, then export a new bundle: drkit keys export")
