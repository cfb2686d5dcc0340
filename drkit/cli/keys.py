"""``drkit setup keys``: use and test the recovery key, and rotate keys.

With the Helm chart, ``share_keys`` writes changed keys to the cluster's Secrets. Without the chart, it does nothing.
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
from drkit.cli.restore_options import RecoveryKeyOption
from drkit.common.errors import UsageError
from drkit.common.text_format import printable

_ADDRESS_HELP = "Look here, and not at the key's addresses: the url of a locked copy, or of a vault that has moved."
_IGNORE_AFTER_HELP = "Open the version of this time. After a break-in, trust only the times of a bucket (--address)."


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12, 13, 14), no_args_is_help=True)
    group.callback()(keys)
    group.command("check", epilog=exit_codes_help(3, 10, 11, 12, 13))(check)
    group.command("open", epilog=exit_codes_help(10, 12, 13, 14))(open_)
    group.command("publish", epilog=exit_codes_help(3, 10, 11, 12, 16))(publish)
    group.command("repair", epilog=exit_codes_help(10, 11, 12, 16))(repair)

    rotate_group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(10, 11, 12), no_args_is_help=True)
    rotate_group.callback()(rotate)
    rotate_group.command("passphrase", epilog=exit_codes_help(10, 11, 12))(rotate_passphrase)
    rotate_group.command("signing-key", epilog=exit_codes_help(10, 12))(rotate_signing_key)
    rotate_group.command("recovery-key", epilog=exit_codes_help(10, 11, 12, 13))(rotate_recovery_key)

    group.add_typer(rotate_group, name="rotate")
    app.add_typer(group, name="keys")


def keys() -> None:
    """Test and use the recovery key, and rotate keys."""


@handle_errors
def check(
    recovery_key: RecoveryKeyOption = None, config_file: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Test that your recovery key opens the vaults.

    This works on any machine. If the key is still in a file beside drkit.yaml, that file is then deleted.
    """
    from drkit.cli.recovery_input import read_key
    from drkit.setup.recovery_key import check_users_key

    trial = check_users_key(read_key(recovery_key), recovery_key, config_file, reporter())

    if as_json:
        show_json(trial)
    else:
        print_line(f"the recovery key {trial.name} opens every vault; newest backup: {trial.newest_point or 'none'}")
    _exit_if_incomplete(trial.missing)


def _exit_if_incomplete(missing: tuple[str, ...]) -> None:
    if missing:
        reporter().warn(
            f"a new machine would not get {', '.join(missing)}; provide that, then: drkit setup keys publish"
        )
        raise typer.Exit(PARTIAL_FAILURE)


@handle_errors
def open_(
    into: Annotated[
        Path,
        typer.Option(
            "--output", metavar="DIR", help="Directory to create. Use /dev/shm/… to keep the keys off the disk."
        ),
    ],
    recovery_key: RecoveryKeyOption = None,
    address: Annotated[str, typer.Option(metavar="URL", help=_ADDRESS_HELP)] = "",
    ignore_after: Annotated[str, typer.Option(metavar="TIME", help=_IGNORE_AFTER_HELP)] = "",
    allow_data_loss: Annotated[
        bool, typer.Option("--allow-data-loss", help="Use a configuration that was rolled back.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Fetch drkit.yaml and all keys with the recovery key.

    The files are written unencrypted. A bucket needs $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY; on a terminal,
    drkit asks for them.
    """
    from drkit.backup.recovery_key.commands import configured_commands
    from drkit.backup.recovery_key.fetch import FetchRequest, fetch_configuration
    from drkit.backup.recovery_key.install import install
    from drkit.backup.recovery_key.key import Address
    from drkit.backup.recovery_key.trial import require_not_rolled_back
    from drkit.cli.recovery_input import read_bucket_login, read_key
    from drkit.common.clock import SystemClock
    from drkit.common.user_time import parse_user_time

    place = Address.parse(address) if address else None
    try:
        limit = parse_user_time(ignore_after, SystemClock().now()) if ignore_after else None
    except ValueError as error:
        raise UsageError(f"--ignore-after {ignore_after}: {error}") from error

    key = read_key(recovery_key)
    request = FetchRequest(key=key, address=place, bucket_login=read_bucket_login, ignore_after=limit)
    opened = fetch_configuration(request, reporter())
    if not limit:
        require_not_rolled_back(opened, reporter(), allow_data_loss=allow_data_loss)

    commands = configured_commands(opened.config, opened.files)
    install(opened, into)

    if as_json:
        show_json({"directory": into, "files": sorted(opened.files), "runs": commands})
        return

    print_lines(f"check that you trust what it runs: {printable(command)}" for command in commands)
    print_line(f"written, unencrypted: {printable(str(into))}")
    print_line("next, in that directory: drkit backups")


@handle_errors
def publish(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Store drkit.yaml and all keys for the recovery key now.

    Each backup does this by itself after a change. If another machine has done it so far, this one takes over.
    Earlier versions are kept.
    """
    from drkit.setup.recovery_key import publish_everywhere
    from drkit.vault.site import open_site

    sealed = publish_everywhere(open_site(config_file, uses_records=True), reporter())
    share_keys(config_file)

    if as_json:
        show_json({"number": sealed.number, "files": sorted(sealed.files), "missing": sealed.missing})
    else:
        print_line("the recovery key opens the current configuration")
    _exit_if_incomplete(sealed.missing)


@handle_errors
def repair(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Restore the overwritten Borg key of a vault or a volume.

    The sealed configuration has a copy of each. A repository that opens is not changed.
    """
    from drkit.backup.recovery_key import publish as publishing
    from drkit.backup.recovery_key.borg_keys import repair_borg_keys
    from drkit.backup.recovery_key.key import require_record
    from drkit.vault.site import open_site

    site = open_site(config_file)
    record = require_record(site.file)
    sealed = publishing.publish(site, record, publishing.Effort.COMPARE)
    repaired = list(repair_borg_keys(site, sealed, record, reporter()))

    if as_json:
        show_json({"repaired": repaired})
    else:
        print_lines([f"repaired: {printable(url)}" for url in repaired] or ["found no key to repair"])


def rotate() -> None:
    """Change a passphrase, the signing key or the recovery key.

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
    from drkit.setup.key_rotation import replace_passphrase

    changed_vaults = replace_passphrase(find_config(config_file), vault, reporter())
    share_keys(config_file)

    if as_json:
        show_json({"changed": changed_vaults})
        return

    names = ", ".join(changed_vaults) or "no vault, there is no repository yet"
    print_line(f"the new passphrase opens: {names}")
    print_line("copy it to every other machine that uses these vaults; the recovery key stays the same")


@handle_errors
def rotate_signing_key(config_file: ConfigOption = None, as_json: JsonOption = False) -> None:
    """Replace the signing key.

    Backups signed with the old key remain trusted. After a theft, see `drkit restore runbook
    drkit-machine-stolen`.
    """
    from drkit.common.config_location import find_config
    from drkit.setup.key_rotation import replace_signing_key

    rotation = replace_signing_key(find_config(config_file), reporter())
    share_keys(config_file)

    if as_json:
        show_json(rotation)
        return

    print_line(f"backups are signed with {rotation.new} from now on; {rotation.old} stays trusted for older ones")
    print_line("add the new key to trusted_keys on every other machine; the recovery key stays the same")


@handle_errors
def rotate_recovery_key(
    recovery_key: RecoveryKeyOption = None,
    upload_keys: Annotated[bool, typer.Option("--upload-keys", help="Add its login to the vault's host.")] = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a new recovery key, and retire the present one.

    You do not need the present one. If a thief has it, see `drkit restore runbook drkit-machine-stolen` instead.

    Without a terminal, the new key goes into a file. Store it, and repeat the command with --recovery-key.
    """
    from drkit.cli.init_dialog import TerminalDialog
    from drkit.cli.recovery_input import read_key
    from drkit.setup.lock import lock_setup
    from drkit.setup.recovery_key import make_recovery_key
    from drkit.vault.site import read_own_config

    _, file = read_own_config(config_file)
    stored = read_key(recovery_key) if recovery_key else None
    dialog = TerminalDialog(as_json=as_json)
    with lock_setup(file, "drkit setup keys rotate recovery-key", reporter()):
        steps = list(make_recovery_key(file, dialog, upload=upload_keys, retire=True, stored=stored))
    share_keys(config_file)

    for step in steps:
        dialog.show(step)
    if as_json:
        show_json({"steps": steps})
