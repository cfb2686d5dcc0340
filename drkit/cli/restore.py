"""``drkit restore``, ``extract`` and ``teardown``.

On a new machine, the recovery key fetches the configuration and the other keys. A restore that has moved
the traffic ends with the *adoption*: drkit points ``drkit.yaml`` at the new cluster, and backs that up.
"""

from __future__ import annotations

import dataclasses
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli import protect, runbook
from drkit.cli.common import (
    ConfigOption,
    ConfirmOption,
    JsonOption,
    exit_codes_help,
    handle_errors,
    print_line,
    print_lines,
    repeat_config_in_hints,
    reporter,
    require_cluster_name,
    show_json,
)
from drkit.cli.download_prompt import offers_downloads
from drkit.cli.restore_options import (
    NAMES_HELP,
    AllowDataLossOption,
    AtOption,
    DoneOption,
    ExpectPointOption,
    FromVaultOption,
    GiveUpOption,
    KubeconfigOption,
    ManualDnsOption,
    ModeOption,
    MoveOption,
    NamespaceOption,
    NodeOption,
    NoProtectOption,
    NoSaveOption,
    OldIsDeadOption,
    OnlyOption,
    PathOption,
    PlanOption,
    PointOption,
    RecoveryKeyOption,
    ReplaceOption,
    ResumeOption,
    RollBackDatastoreOption,
    SwitchOffOption,
    TakeOption,
    TargetOption,
    VolumesOption,
    WithoutReplacementOption,
    only_target,
    parse_mode,
    parse_namespace_renames,
    parse_point_or_time,
    parse_taken,
)
from drkit.common.config_location import config_candidates
from drkit.common.config_option import resuming_with
from drkit.common.errors import SourceFailed, UsageError

if TYPE_CHECKING:
    from drkit.steps.request import RestoreRequest
    from drkit.vault.site import Site


def add_to(app: typer.Typer) -> None:
    """Register the commands."""
    group = typer.Typer(rich_markup_mode=None, epilog=exit_codes_help(3, 10, 11, 12, 13, 14, 15, 16))
    group.callback(invoke_without_command=True)(restore)

    runbook.add_to(group)
    protect.add_to(group)
    group.command("teardown", epilog=exit_codes_help(14, 16))(teardown)

    app.add_typer(group, name="restore")
    app.command("extract", epilog=exit_codes_help(10, 11, 12, 13, 14, 15, 16))(extract)


@handle_errors
@offers_downloads
def restore(
    ctx: typer.Context,
    to: TargetOption = "",
    node: NodeOption = None,
    without_replacement: WithoutReplacementOption = False,
    roll_back_datastore: RollBackDatastoreOption = False,
    kubeconfig: KubeconfigOption = None,
    only: OnlyOption = None,
    path: PathOption = None,
    point: PointOption = "latest",
    at: AtOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    allow_data_loss: AllowDataLossOption = False,
    mode: ModeOption = "",
    namespace: NamespaceOption = None,
    plan: PlanOption = False,
    volumes: VolumesOption = "",
    resume: ResumeOption = False,
    give_up: GiveUpOption = None,
    done: DoneOption = None,
    replace: ReplaceOption = False,
    old_is_dead: OldIsDeadOption = False,
    switch_off: SwitchOffOption = False,
    move: MoveOption = False,
    manual_dns: ManualDnsOption = False,
    recovery_key: RecoveryKeyOption = None,
    no_protect: NoProtectOption = False,
    no_save: NoSaveOption = False,
    confirm: ConfirmOption = "",
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Repair, rebuild or move the cluster, or restore databases.

    Without --to, drkit looks at every node, proposes the smallest repair, and asks.
    """
    if ctx.invoked_subcommand:
        return

    started = time.monotonic()  # the duration that the report shows (the RTO) counts from here
    if recovery_key and config_file:
        raise UsageError("--recovery-key and --config cannot be combined")

    uses_key = recovery_key is not None or (config_file is None and _is_new_machine())
    if uses_key:  # before the imports, which take seconds on a new machine
        reporter().note("fetching drkit.yaml with the recovery key")

    from drkit.cluster.nodes.owner_keys import offering_owner_keys
    from drkit.restore.engine.request_checks import check_options, check_refill_options, check_repair_options
    from drkit.steps.request import RestoreRequest, parse_paths

    point, moment = parse_point_or_time(point, at)
    request = RestoreRequest(
        target=to,
        only=tuple(only or ()),
        paths=parse_paths(path or ()),
        point=point,
        at=moment,
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        allow_data_loss=allow_data_loss,
        mode=parse_mode(mode),
        namespaces=parse_namespace_renames(namespace or []),
        give_up=tuple(give_up or ()),
        done=tuple(done or ()),
        volumes=volumes,
        replace_servers=replace,
        switch_off=switch_off,
        old_is_dead=old_is_dead,
        manual_dns=manual_dns,
        no_save=no_save,
        nodes=tuple(node or ()),
        without_replacement=without_replacement,
        roll_back_datastore=roll_back_datastore,
    )
    check_options(request, resuming=resume)  # before an error in the configuration can hide this one

    is_repair = kubeconfig is None and (not to or bool(node) or without_replacement or roll_back_datastore)
    if is_repair:
        check_repair_options(request)
    else:
        check_refill_options(request, has_kubeconfig=kubeconfig is not None)
    ctx.with_resource(offering_owner_keys())  # machines that the owner has just set up do not know drkit's key

    # If the restore fails, the hint that suggests --resume gets this option too.
    ctx.with_resource(resuming_with(["--no-protect"] if no_protect else []))
    with ExitStack() as stack:
        if uses_key:
            from drkit.cli.recovery_input import open_configuration, read_key

            key = read_key(recovery_key)
            started = time.monotonic()  # the user may have needed a while to find the key

            # With --plan, nothing is restored, so no key may stay on this machine.
            config_file = open_configuration(key, confirm, stack, temporary=plan, allow_rollback=allow_data_loss)
            repeat_config_in_hints(ctx, None if plan else config_file)

        site = _open_for_restore(config_file, from_vault, started)

        if is_repair:
            rebuild_target = _repair(site, request, confirm, plan=plan, as_json=as_json)
            if not rebuild_target:
                return
            request = request.replace(target=rebuild_target, nodes=(), replaces_repair=True)
        from drkit.cli.restore_output import adopt_if_due, preview_restore, run_restore, show_plan, show_report

        if plan:
            show_plan(preview_restore(site, request, resume=resume, kubeconfig=kubeconfig), as_json=as_json)
            return

        report = run_restore(site, request, confirm, resume=resume, move=move, kubeconfig=kubeconfig)
        if not no_protect:
            report = adopt_if_due(site, report)
        show_report(report, as_json=as_json)


def _repair(site: Site, request: RestoreRequest, confirmation: str, *, plan: bool, as_json: bool) -> str:
    """Repair the cluster, or return the target of a restore: if there is no cluster, or none of its nodes is left."""
    from drkit.cli.repair import run_and_show_repair, show_proposal
    from drkit.config.sections import NEW_CLUSTER
    from drkit.restore.repair.examine import ClusterIsLost
    from drkit.steps.repair import spare_command

    config = site.config
    if not config.cluster.is_configured:
        return only_target(config)

    try:
        if plan:
            show_proposal(site, request, as_json=as_json)
        else:
            run_and_show_repair(site, request, confirmation, as_json=as_json)
    except ClusterIsLost as error:
        # The old machines are no target to rely on. But if they are left without k3s, the user may name them.
        target = request.target or next(iter(config.rebuild_targets), NEW_CLUSTER)
        if target not in config.all_targets:
            error.hint = (
                f"name the machines for a rebuild, and repeat this command: {spare_command()}\n"
                "that may be a node from which k3s is gone; for new Hetzner servers: HCLOUD_TOKEN=… drkit init"
            )
            raise

        consequence = f"{error.message}; this rebuilds it on {target}, as drkit restore --plan shows"
        if not plan:
            require_cluster_name(config.cluster.name, confirmation=confirmation, consequence=consequence)
        return target

    return ""


def _is_new_machine() -> bool:
    """Return whether there is no configuration, and a user who can paste the recovery key."""
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    return has_terminal and not any(path.is_file() for path in config_candidates())


def _open_for_restore(config_file: Path | None, from_vault: str, started: float) -> Site:
    """Open the vaults, and list them in the background while the code of the restore is imported."""
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    site = dataclasses.replace(open_site(config_file, purpose=Purpose.RESTORE), started=started)
    with site.reading_ahead(from_vault):  # listing the vaults takes about as long as these imports
        from drkit.restore import run  # noqa: F401
        from drkit.restore.engine import open_backups

        open_backups.import_restorers()
    return site


@handle_errors
@offers_downloads
def extract(
    names: Annotated[list[str] | None, typer.Argument(help=f"{NAMES_HELP} Default: everything.")] = None,
    into: Annotated[
        Path | None, typer.Option("--output", metavar="DIR", help="The directory to write to. Default: this one.")
    ] = None,
    point: PointOption = "latest",
    at: AtOption = "",
    take: TakeOption = None,
    from_vault: FromVaultOption = "",
    expect_point: ExpectPointOption = None,
    allow_data_loss: AllowDataLossOption = False,
    config_file: ConfigOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write backups into a directory, as ordinary files."""
    from drkit.restore import extract_files
    from drkit.steps.request import RestoreRequest
    from drkit.vault.borg_command import Purpose
    from drkit.vault.site import open_site

    if not names and into is None:
        raise UsageError("expected a name, such as wiki/pages:uploads/a.png", "to extract everything, add --output DIR")

    point, moment = parse_point_or_time(point, at)
    request = RestoreRequest(
        only=tuple(names or ()),
        point=point,
        at=moment,
        take=parse_taken(take or []),
        from_vault=from_vault,
        expect_points=tuple(expect_point or ()),
        allow_data_loss=allow_data_loss,
    )

    with reporter() as progress:
        site = open_site(config_file, purpose=Purpose.RESTORE)
        extracted = extract_files.extract(site, request, into or Path(), progress)

    if as_json:
        show_json(extracted)
    else:
        print("\n".join(map(str, extracted.files)))


@handle_errors
def teardown(
    to: TargetOption = "", confirm: ConfirmOption = "", config_file: ConfigOption = None, as_json: JsonOption = False
) -> None:
    """Take back the last repair, or delete what a restore created.

    The machines of a rebuild are never deleted while they are in production.
    """
    from drkit.cli.restore_output import reporting
    from drkit.common.findings import Severity
    from drkit.restore.teardown import find_revertible_repair, revert_repair, tear_down
    from drkit.setup.adoption.adopt_cluster import protect_again
    from drkit.setup.adoption.switch_config import revert_config
    from drkit.vault.site import open_site

    site = open_site(config_file)
    repair = find_revertible_repair(site.config, to)
    to = repair.plan.target if repair else to or only_target(site.config)

    with reporting(site, confirm) as (ask, progress):
        # tear_down does not ask before it removes a rehearsal. Check --confirm now, so that a wrong name stops it too.
        if confirm:
            ask("")

        result = revert_repair(site, repair, ask, progress) if repair else tear_down(site, to, ask, progress)

        for item in result.unrestored:
            progress.warn(f"{item.what} is not back: {item.reason}; run: {item.retry}")

        protection = list(protect_again(site.file, progress)) if repair and not repair.removed else []
        for finding in protection:
            progress.note(finding.message if finding.severity is Severity.OK else f"{finding.message}; {finding.hint}")

        # If the deleted cluster was adopted, drkit.yaml still names it, and has to be rewritten.
        if revert_config(site.file, result.restore):
            progress.warn(
                f"{site.file} names the old nodes again, but the newest backups are of the deleted cluster:"
                " back up the old one, or restore with --at and a time before that restore"
            )

    if repair:
        summary = f"the repair {result.restore} is taken back"
    else:
        summary = f"restore {result.restore} to {to}: {'destroyed' if result.resources else 'nothing to remove'}"

    if as_json:
        show_json(result)
    else:
        print_lines(f"{resource.kind} {resource.name}: {resource.outcome}" for resource in result.resources)
        print_line(summary)

    if result.unrestored or any(finding.is_failure for finding in protection):
        raise typer.Exit(SourceFailed.exit_code)
