"""Checks of a restore's request that need no vault."""

from __future__ import annotations

import difflib

from drkit.common.errors import ConfigurationError, UsageError
from drkit.config.model import Config
from drkit.config.sections import LIVE_TARGET, LiveTarget, Target
from drkit.sources.interfaces.restorer import TableRestorer
from drkit.sources.kinds import find_kind
from drkit.steps.base import RestorePlan
from drkit.steps.policies import Operation
from drkit.steps.request import FROM_BACKUP, KEEP_EXISTING, LATEST, RestoreRequest, TableRequest


def check_request(config: Config, request: RestoreRequest, *, resuming: bool = False) -> None:
    """Check the options against each other, and against the target.

    Raises:
        UsageError: the options do not fit.
        ConfigurationError: the target is not configured.
    """
    check_options(request, resuming=resuming)
    names_target = request.target and request.operation is not Operation.REFILL
    if names_target or request.operation is Operation.RESTORE:
        _check_target(get_target(config, request.target), request)

    # Catch a malformed table name before the vaults are opened. With --where and --as, the selector must name a table,
    # as in database/shop:public.orders. Names may contain colons, so with several, only the catalog can split it.
    for selector in request.only:
        if request.where and request.new_name and selector.count(":") == 1:
            source, table = selector.split(":")
            check_table_names(source, table, request.new_name)


def check_options(request: RestoreRequest, *, resuming: bool = False) -> None:
    """Raise ``UsageError`` if the options contradict each other."""
    if resuming and request.has_plan_options:
        raise UsageError("--resume continues the interrupted plan; omit the options that would change it")

    if request.done and not resuming:
        raise UsageError("--done needs --resume")

    if request.at and request.point != LATEST:
        raise UsageError("--point and --at cannot be combined")
    if request.take and request.point != LATEST:
        raise UsageError("--point and --take cannot be combined", "use --at with the time of the backup")

    if request.paths and not (len(request.only) == 1 and _may_have_paths(request.only[0])):
        raise UsageError("--path needs exactly one volume: --only volumes/NAMESPACE/CLAIM")
    if request.volumes not in {"", FROM_BACKUP, KEEP_EXISTING}:
        raise UsageError(f"--volumes {request.volumes}: expected backup or existing")

    if request.old_is_dead and request.switch_off:
        raise UsageError("--old-is-dead and --switch-off cannot be combined")
    if not request.policies.succeeds_old_cluster and (request.volumes or request.replace_servers):
        raise UsageError("a rehearsal takes nothing over from the live cluster; omit --volumes and --replace")


def check_repair_options(request: RestoreRequest) -> None:
    """Raise ``UsageError`` for an option of ``drkit restore`` that a repair does not have."""
    if request.has_plan_options or request.switch_off or request.give_up:
        raise UsageError(
            "expected --to TARGET",
            "without it, drkit repairs lost nodes from the newest backup; to bring back data, use drkit undo NAME",
        )


def check_refill_options(request: RestoreRequest, *, has_kubeconfig: bool) -> None:
    """Raise ``UsageError`` for an option of ``drkit restore`` that needs ``--kubeconfig``, or does not go with it."""
    if not has_kubeconfig:
        if request.no_save and not request.only and request.target != LIVE_TARGET:
            raise UsageError("--no-save needs --kubeconfig or --only")
        return

    if request.target or request.only or request.mode or request.namespaces:
        raise UsageError("--kubeconfig restores all data into that cluster; omit --to, --only, --mode and --namespace")
    if request.replace_servers or request.switch_off:
        raise UsageError(
            "--kubeconfig cannot be combined with --replace or --switch-off",
            "power off the old machines with your own tools",
        )


def _may_have_paths(selector: str) -> bool:
    kind = find_kind(selector)
    if kind.name:
        return kind.restorer.has_paths(selector)
    return "/" in selector  # a short form such as NAMESPACE/CLAIM, which only the catalog can resolve


def _check_target(target: Target, request: RestoreRequest) -> None:
    if target.databases_only and request.policies.isolates_workloads:
        raise UsageError(f"{request.target} has only databases, and a rehearsal needs a cluster")
    if target.databases_only and request.has_cluster_options:
        raise UsageError(
            "--mode, --namespace, --replace, --old-is-dead, --switch-off, --manual-dns, --volumes:"
            f" {request.target} has only databases, so these options do not apply"
        )

    if isinstance(target, LiveTarget):
        refuse_rehearsal(request, f"{request.target} is the live cluster")

    if request.replace_servers and not target.creates_machines:
        raise UsageError(f"--replace: target {request.target} uses existing machines, which keep their addresses")


def refuse_rehearsal(request: RestoreRequest, reason: str) -> None:
    """Raise ``UsageError`` if the request is a rehearsal. ``reason`` says why it would not rebuild a cluster."""
    if request.policies.isolates_workloads:
        raise UsageError(
            f"a rehearsal rebuilds a cluster on other machines, but {reason}",
            "clone one application with: drkit restore --namespace OLD=NEW --only OLD --to here",
        )


def check_table_names(source: str, table: str, new_name: str) -> None:
    """Raise ``UsageError`` if the source has tables, and one of the two names is malformed."""
    restorer = find_kind(source).restorer
    if isinstance(restorer, TableRestorer):
        restorer.check_table_names(TableRequest(table=table, new_name=new_name))


def get_target(config: Config, to: str) -> Target:
    """Return the target named ``to``.

    Raises:
        ConfigurationError: the target is not configured.
    """
    target = config.all_targets.get(to)
    if target is not None:
        return target

    similar = difflib.get_close_matches(to, list(config.targets), n=1, cutoff=0.8)
    if similar:
        raise ConfigurationError(f"targets: there is no target {to}", f"did you mean --to {similar[0]}?")

    configured = ", ".join(config.targets) or "none"
    raise ConfigurationError(
        f"targets: there is no target {to} (configured: {configured})", _new_target_hint(config, to)
    )


def _new_target_hint(config: Config, name: str) -> str:
    from drkit.target.providers.resource_planner import EXAMPLE_SERVER  # noqa: PLC0415 - slow to import

    server_settings = ""
    arm_remark = ""
    if not config.cluster.token:  # with the token, backups record these settings
        server_settings = ",\n    " + ", ".join(f"{key}: {value}" for key, value in EXAMPLE_SERVER.items())
        arm_remark = " (for ARM, use cax11)"

    return (
        "for a cluster that your own tools have rebuilt: drkit restore --kubeconfig FILE\n"
        f"or add it under targets, as a database or as a cluster{arm_remark}:\n"
        f"  {name}: {{databases: [{{name: NAME, dsn: {{env: SPARE_DSN}}}}]}}\n"
        f"  {name}: {{provider: hetzner, token: {{env: HCLOUD_TOKEN}}, ssh: {{key: FILE}}{server_settings}}}"
    )


def check_given_up(plan: RestorePlan) -> None:
    """Raise ``UsageError`` if ``--give-up`` names a source that the plan does not have, or cannot do without."""
    if plan.is_provisional:  # the recovery may find further sources
        return

    possible = sorted({step.source for step in plan.steps if step.can_be_given_up and step.source})
    for source in plan.request.give_up:
        if source not in possible:
            raise UsageError(f"--give-up {source}: expected one of {', '.join(possible) or 'no source'}")
