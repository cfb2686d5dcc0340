"""The options that the commands which restore have in common."""

from __future__ import annotations

import re
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from drkit.cli.common import reporter
from drkit.cli.completion import complete_modes, complete_targets, complete_vaults_and_copies
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import UsageError
from drkit.common.user_time import parse_user_time

if TYPE_CHECKING:
    from drkit.config.model import Config
    from drkit.steps.request import RestoreMode

_DNS_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_SYSTEM_NAMESPACES = frozenset({"kube-system", "kube-public", "kube-node-lease"})

NAMES_HELP = "Such as shop, wiki/deployment/web, wiki/pages:uploads/a.png or shop:public.orders."

TargetOption = Annotated[
    str,
    typer.Option("--to", metavar="TARGET", autocompletion=complete_targets, help="A name under targets in drkit.yaml."),
]
PointOption = Annotated[
    str,
    typer.Option(
        "--point",
        metavar="ID",
        help="A backup's id, a time as for --at, or latest for the newest backup of each part.",
    ),
]
AtOption = Annotated[
    str,
    typer.Option(
        "--at", metavar="TIME", help="Restore the state at this time: yesterday, 14:29, '2h ago' or ISO 8601."
    ),
]
TakeOption = Annotated[
    list[str] | None, typer.Option(metavar="NAME=ID", help="Take this part from another backup; may be repeated.")
]
ModeOption = Annotated[
    str,
    typer.Option(
        "--mode",
        metavar="MODE",
        autocompletion=complete_modes,
        help="etcd keeps the cluster's identity; manifests creates a new one.",
    ),
]
OnlyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--only",
        metavar="NAME",
        help="A name as drkit backups find prints it, a prefix of one, or a namespace; may be repeated.",
    ),
]
PathOption = Annotated[
    list[str] | None,
    typer.Option("--path", help="Restore only this file or directory of the selected volume; may be repeated."),
]
NamespaceOption = Annotated[
    list[str] | None,
    typer.Option("--namespace", metavar="OLD=NEW", help="Rename a namespace; may be repeated."),
]
FromVaultOption = Annotated[
    str,
    typer.Option(
        metavar="NAME",
        autocompletion=complete_vaults_and_copies,
        help="Read only from this locked copy, or take the sources that this vault has only from there.",
    ),
]
ExpectPointOption = Annotated[
    list[str] | None,
    typer.Option(metavar="ID", help="Stop unless the vaults have this backup: detects a rollback; may be repeated."),
]
PlanOption = Annotated[bool, typer.Option("--plan", help="Only show the steps. Exit with 16 if they would be refused.")]
AllowDataLossOption = Annotated[
    bool, typer.Option("--allow-data-loss", help="Continue despite the loss of data that a refusal has named.")
]
VolumesOption = Annotated[
    str,
    typer.Option(metavar="backup|existing", help="Which data wins if a volume or file still exists."),
]
ResumeOption = Annotated[bool, typer.Option("--resume", help="Continue the last restore to this target.")]
GiveUpOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME", help="Go on without this part; its pods do not start."),
]
DoneOption = Annotated[
    list[str] | None,
    typer.Option(metavar="STEP", help="With --resume: you have done this failed step by hand."),
]
ReplaceOption = Annotated[
    bool,
    typer.Option("--replace", help="Power off the old machines first, and give their Primary IPs to the new ones."),
]
NodeOption = Annotated[
    list[str] | None, typer.Option("--node", metavar="NAME", help="Replace this node, even if it still works.")
]
WithoutReplacementOption = Annotated[
    bool, typer.Option("--without-replacement", help="Order no machine: move the data of a lost node to the others.")
]
RollBackDatastoreOption = Annotated[
    bool,
    typer.Option("--roll-back-datastore", help="Restore the datastore of the only k3s server, even if it is intact."),
]
OldIsDeadOption = Annotated[
    bool,
    typer.Option("--old-is-dead", help="Skip checking and fencing the old cluster. Use only if it is gone for good."),
]
SwitchOffOption = Annotated[
    bool, typer.Option("--switch-off", help="Power off the remaining old machines once the data is restored.")
]
MoveOption = Annotated[
    bool,
    typer.Option("--move", help="If the cluster is healthy, move it. With --confirm, no move starts without this."),
]
ManualDnsOption = Annotated[
    bool, typer.Option("--manual-dns", help="List the DNS records to change, and contact no DNS provider.")
]
RecoveryKeyOption = Annotated[
    Path | None,
    typer.Option("--recovery-key", metavar="FILE", help="Read the recovery key from a file, and do not ask."),
]
KubeconfigOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Restore into this cluster, which your own tools have rebuilt."),
]
NoSaveOption = Annotated[bool, typer.Option("--no-save", help="Do not save what is overwritten.")]
NoProtectOption = Annotated[
    bool, typer.Option("--no-protect", help="Leave drkit.yaml as it is, and take no backup of the new cluster.")
]


def only_target(config: Config) -> str:
    """Return the target of a command without ``--to``, or raise ``UsageError`` unless there is exactly one."""
    targets = list(config.targets)
    if len(targets) == 1:
        return targets[0]

    if not targets:
        raise UsageError("expected --to TARGET", "add a target under targets in drkit.yaml")
    raise UsageError(
        "expected --to TARGET", f"configured targets: {', '.join(targets)}; for example: --to {targets[0]}"
    )


def parse_mode(text: str) -> RestoreMode | None:
    """Parse ``--mode``. Without the option, return None: the planner then chooses."""
    from drkit.steps.request import RestoreMode

    if text and text not in complete_modes():
        raise UsageError(f"--mode {text}: expected etcd or manifests")
    return RestoreMode(text) if text else None


def parse_point_or_time(point: str, at: str) -> tuple[str, datetime | None]:
    """Parse ``--point`` and ``--at``. A time means the same in both, and so has the same guards."""
    from drkit.vault.points.catalog import as_time

    if not at and as_time(point):
        return "latest", _parse_restore_time(point)

    return point, _parse_restore_time(at) if at else None


def _parse_restore_time(text: str) -> datetime:
    """Unless the user gave the time in UTC, print how it was understood."""
    try:
        moment = parse_user_time(text, SystemClock().now())
    except ValueError as error:
        raise UsageError(f"--at {text}: {error}") from error

    if not text.endswith(("Z", "+00:00")):
        reporter().note(f"--at {text} is {format_timestamp(moment)}")
    return moment


def parse_taken(options: list[str]) -> tuple[tuple[str, str], ...]:
    """Parse ``--take`` into pairs of a source and a point."""
    pairs = []
    for option in options:
        source, _, point = option.rpartition("=")
        if not (source and point):
            raise UsageError("--take: expected NAME=ID, with the id of a backup")
        pairs.append((source, point))

    return tuple(pairs)


def parse_namespace_renames(options: list[str]) -> tuple[tuple[str, str], ...]:
    """Parse ``--namespace OLD=NEW`` options into pairs of RFC 1123 labels."""
    pairs = tuple(_parse_namespace_rename(option) for option in options)

    old_names = {old for old, _ in pairs}
    new_names = {new for _, new in pairs}
    if len(old_names) < len(pairs) or len(new_names) < len(pairs):
        raise UsageError("--namespace: each old and each new name may appear only once")

    return pairs


def _parse_namespace_rename(option: str) -> tuple[str, str]:
    old, _, new = option.partition("=")
    if old == new or not (_DNS_LABEL.fullmatch(old) and _DNS_LABEL.fullmatch(new)):
        raise UsageError(f"--namespace {option}: expected OLD=NEW with two different namespace names")

    if _SYSTEM_NAMESPACES & {old, new} or new == "default":
        raise UsageError(
            f"--namespace {option}: cannot rename a system namespace, or rename into one",
            "use a namespace of your own, or inspect the objects: drkit extract manifests --output DIR",
        )

    return old, new
