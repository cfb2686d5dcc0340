"""``drkit keys``: export, check, open, delegate, rotate."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import (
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
from drkit.common.text_format import printable

if TYPE_CHECKING:
    from drkit.backup.escrow.export_bundle import EscrowComparison


_BUNDLE_OPTION = typer.Option(
    "--bundle", metavar="FILE", help="An exported bundle, or a text file typed from its paper copy."
)
_IDENTITY_OPTION = typer.Option("--identity", metavar="FILE", help="A recipient's age identity or SSH private key.")


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12, 13, 14), no_args_is_help=True)
    group.callback()(keys)
    group.command("export", epilog=exit_codes_help(3, 10, 11, 12))(export)
    group.command("check", epilog=exit_codes_help(10, 11, 12, 13))(check)
    group.command("open", epilog=exit_codes_help(12, 13, 14))(open_)
    group.command("delegate", epilog=exit_codes_help(12))(delegate)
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
    to: Annotated[
        Path | None, typer.Option("--to", metavar="FILE", help="Default: CLUSTER.escrow.age, in this directory.")
    ] = None,
    paper_copy: Annotated[
        Path | None,
        typer.Option("--printable", metavar="FILE.html", help="Write a paper copy. Add --to to write the bundle too."),
    ] = None,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Export the configuration and keys as an encrypted bundle.

    The bundle contains everything needed to restore from a new machine. Only escrow.recipients can decrypt it.
    """
    from drkit.backup.escrow import export_bundle
    from drkit.common.clock import SystemClock
    from drkit.vault.site import read_own_config

    config, file = read_own_config(config_file)
    if to is None and paper_copy is None:
        to = export_bundle.default_bundle_path(config)
    result = export_bundle.export_escrow(config, file, to, paper_copy, SystemClock().now())
    if as_json:
        show_json(result.as_json())
    else:
        lines = [f"written: {printable(str(path))}" for path in (result.bundle, result.printable) if path is not None]
        lines += [f"items: {len(result.items)}, recipients: {len(result.recipients)}", f"SHA-256: {result.sha256}"]
        lines += [_describe_missing(missing.name, missing.reason) for missing in result.missing]
        if result.missing:
            lines.append("next: provide what is not included, and export again")
        else:
            lines.append("next: test that it opens the vaults: drkit keys check --identity PRIVATE_KEY")
            lines.append("then move the bundle and the private key off this machine, to two places")
        print_lines(lines)
    if result.missing:
        raise typer.Exit(3)


def _describe_missing(name: str, reason: str) -> str:
    return printable(f"NOT INCLUDED: {name}: {reason}")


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
    from drkit.backup.escrow import export_bundle
    from drkit.backup.escrow.open_bundle import decrypt_bundle, verify_bundle
    from drkit.common.config.loader import read_config_text
    from drkit.common.errors import UsageError
    from drkit.vault.site import read_own_config

    if identity is None:
        config, file = read_own_config(config_file)
        _report_escrow_status(export_bundle.compare_escrow(config, read_config_text(file)), bundle, as_json=as_json)
        return
    if bundle is None:
        last = export_bundle.read_export_record(read_own_config(config_file)[0].cluster.name)
        if last is None:
            raise UsageError("no export is recorded on this machine", "specify the bundle: --bundle FILE")
        bundle = Path(last.file)
    contents = decrypt_bundle(bundle, identity)
    results, missing = verify_bundle(contents), contents.manifest.get("missing", [])
    if as_json:
        show_json(
            {
                "ok": True,
                "created": contents.manifest.get("created"),
                "vaults": [result.as_json() for result in results],
                "missing": missing,
            }
        )
        return
    print_line(f"decrypted the bundle created at {printable(str(contents.manifest.get('created')))}")
    for result in results:
        point = f" ({result.point})" if result.point else ""
        print_lines([printable(f"vault {result.vault}: {result.message}{point}")])
    print_lines(_describe_missing(item["name"], item["reason"]) for item in missing)


def _report_escrow_status(status: EscrowComparison, bundle: Path | None, *, as_json: bool) -> None:
    import hashlib

    from drkit.backup.escrow.open_bundle import read_encrypted_bundle
    from drkit.common.errors import VerificationFailed

    if (
        bundle is not None
        and status.last
        and hashlib.sha256(read_encrypted_bundle(bundle)).hexdigest() != status.last.sha256
    ):
        raise VerificationFailed(
            f"{bundle} is not the last export, which was created at {status.last.created}",
            "to verify its contents, add --identity FILE",
        )
    if not status.ok:
        raise VerificationFailed(status.message, status.hint)
    if as_json:
        assert status.last is not None  # noqa: S101 - implied by ok
        show_json({"ok": True, "created": status.last.created, "file": status.last.file, "sha256": status.last.sha256})
        return
    print_line(f"escrow: {printable(status.message)}")
    print_line("decryption was not tested; run: drkit keys check --identity FILE")


@handle_errors
def open_(
    bundle: Annotated[Path, _BUNDLE_OPTION],
    identity: Annotated[Path, _IDENTITY_OPTION],
    into: Annotated[
        Path,
        typer.Option(
            "--into", metavar="DIR", help="Directory to create. Use /dev/shm/… to keep the keys off the disk."
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Decrypt a bundle's drkit.yaml and keys into a directory.

    This is the first step of a recovery on a new machine. The files are written unencrypted.
    """
    from drkit.backup.escrow.bundle import README
    from drkit.backup.escrow.open_bundle import configured_commands, decrypt_bundle, extract_bundle

    contents = decrypt_bundle(bundle, identity)
    commands = configured_commands(contents)
    extract_bundle(contents, into)
    if as_json:
        show_json(
            {
                "directory": str(into),
                "files": sorted(contents.files),
                "created": contents.manifest.get("created"),
                "runs": commands,
            }
        )
        return
    for command in commands:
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
    from drkit.backup.escrow.key_rotation import replace_passphrase
    from drkit.common.config.loader import find_config, load_config

    changed = replace_passphrase(load_config(find_config(config_file)), vault, reporter())
    if as_json:
        show_json({"changed": changed})
        return
    print_line(f"the new passphrase opens: {', '.join(changed) or 'no vault, there is no repository yet'}")
    print_line("copy it to every other machine that uses these vaults, then export a new bundle: drkit keys export")


@handle_errors
def delegate(
    to: Annotated[Path, typer.Option("--to", metavar="FILE", help="The new key file. It must not exist.")],
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a signing key for the database CronJobs.

    The key can sign only database backups.
    """
    from drkit.common.config.loader import find_config, load_config
    from drkit.common.errors import ConfigurationError, UsageError, WrongKey
    from drkit.common.state import write_durably
    from drkit.vault.points.signing import existing_signer

    if to.exists():
        raise UsageError(f"cannot create {to}: the file exists", "name another file with --to")
    signer = existing_signer(load_config(find_config(config_file)))
    if signer is None:
        raise WrongKey("cannot delegate: signing key not found", "the first drkit backup creates it")
    from drkit.sources.kinds import database_kinds

    try:
        write_durably(to, signer.delegate(database_kinds()))
    except OSError as error:
        raise ConfigurationError(f"cannot write {to}: {error.strerror}", "name another file with --to") from error
    if as_json:
        show_json({"written": str(to), "issuer": signer.public})
        return
    print_line(f"written: {printable(str(to))}; valid wherever {signer.public} is trusted")


@handle_errors
def rotate_signing_key(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Replace the signing key.

    Recovery points signed with the old key remain trusted.
    """
    from drkit.backup.escrow.key_rotation import replace_signing_key
    from drkit.common.config.loader import find_config

    rotation = replace_signing_key(find_config(config_file), reporter())
    if as_json:
        show_json({"old": rotation.old, "new": rotation.new})
        return
    print_line(
        f"recovery points are signed with {rotation.new} from now on; {rotation.old} stays trusted for older ones"
    )
    print_line("add the new key to trusted_keys on every other machine, then export a new bundle: drkit keys export")
