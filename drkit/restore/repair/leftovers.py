"""Saving and expiring what repairs have left on nodes; see ``drkit.steps.leftovers``.

A replaced node has the only copy of what was written there after its last backup. So each backup saves it, if it
answers again. A directory is deleted only by a prune: after a week, and after a tested backup of it.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import PurePosixPath

from drkit.backup.verify.run import VerifyRequest, verify
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import format_size, printable
from drkit.common.values import Ref
from drkit.config.sections import ClusterConfig
from drkit.restore.rebuild import install_k3s
from drkit.restore.repair.examine import look_at
from drkit.restore.repair.living_nodes import repair_of
from drkit.restore.workloads.node_data import find_directories, has_changed_since, open_directories, read_clock
from drkit.restore.workloads.save_sources import store_all
from drkit.steps.base import RestoreContext
from drkit.steps.leftovers import KEPT_FOR, Leftover, add_leftover, forget_leftover, node_leftovers
from drkit.steps.repair import DataDirectory, ExaminedNode, NodeAccess
from drkit.target.machines import TargetMachines, connect_examined
from drkit.vault.site import Site

_SILENT_NODE_LISTED = timedelta(days=90)
"""How long a replaced node that never answers is listed and asked. drkit never deletes its machine."""
_NAMESPACE = "drkit-leftovers"
"""Stands for a namespace in the name under which a directory is stored."""
_DELETE_SECONDS = 600.0


def record_replaced_node(context: RestoreContext, node: ExaminedNode) -> None:
    """Record the disk of a lost node, unless the machine was reinstalled."""
    has_lost_address = node.address in context.shared(TargetMachines).addresses()
    is_spare = has_lost_address and not context.target.creates_machines
    if is_spare or node.access is NodeAccess.BLANK:
        return

    repair = repair_of(context)
    on_node = [item for item in (*repair.directories, *context.directories) if item.node == node.name]
    directories = tuple({item.path: item for item in on_node}.values())
    names = {f"volumes/{directory.claim}" for directory in directories}
    sizes = {
        source.name: source.size for point in reversed(context.catalog.points) for source in point.sources if source.ok
    }

    reachable = node.replace(address="") if has_lost_address else node
    leftover = Leftover(node=reachable, directories=directories, size=sum(sizes.get(name, 0) for name in names))
    add_leftover(context.config.cluster.name, leftover)


def save_replaced_nodes(site: Site, reporter: Reporter) -> None:
    """Save the volumes of each replaced node that answers, if they have changed. A failure is a warning."""
    cluster = site.config.cluster

    for leftover in node_leftovers(cluster.name).read():
        if leftover.path or not _answers(cluster, leftover):
            continue

        try:
            with connect_examined(cluster, leftover.node) as node:
                _save(site, leftover, node, reporter)
        except DrkitError as error:
            process.check_interrupt()
            reporter.warn(printable(f"cannot save {leftover.name}: {error.message}"))


def _save(site: Site, leftover: Leftover, node: Node, reporter: Reporter) -> Leftover:
    """Return the leftover with a backup that has its present state."""
    directories = _directories_of(leftover, node)
    paths = [directory.path for directory in directories]
    if not has_changed_since(node, paths, leftover.saved_at):
        return leftover

    now = read_clock(node)
    point = store_all(site, open_directories(site.config, node, directories), reporter, is_carried_over=False).id
    reporter.note(
        printable(f"the files of {leftover.name} are saved in backup {point}; see: drkit backups show {point}")
    )

    saved = leftover.replace(point=point, saved_at=now)
    add_leftover(site.config.cluster.name, saved)
    return saved


def _directories_of(leftover: Leftover, node: Node) -> Sequence[DataDirectory]:
    if not leftover.path:
        return find_directories(node, leftover.directories)

    name = Ref(_NAMESPACE, PurePosixPath(leftover.path).name.replace("_", "-"))
    exists = install_k3s.run_script(node, '[ ! -e "$1" ] || echo yes', leftover.path)
    return [DataDirectory(node=node.name, claim=name, path=leftover.path)] if exists else []


def expire_leftovers(site: Site, now: datetime, reporter: Reporter, *, plan: bool) -> None:
    """End the leftovers that are older than a week. A failure is a warning, and keeps the leftover.

    Args:
        plan: only report what would be deleted.
    """
    cluster = site.config.cluster

    for leftover in node_leftovers(cluster.name).read():
        age = now - leftover.since
        if age < KEPT_FOR:
            continue

        if plan:
            if leftover.path:
                reporter.note(printable(f"{leftover.name} would be backed up, and then deleted"))
        elif _answers(cluster, leftover):
            _expire(site, leftover, reporter)
        elif age > _SILENT_NODE_LISTED:
            forget_leftover(cluster.name, leftover.node, leftover.path)


def _answers(cluster: ClusterConfig, leftover: Leftover) -> bool:
    """Return whether the machine can be read. The address of a replaced node may lead to its replacement by now."""
    unusable = {"", *(node.address for node in (*cluster.servers, *cluster.agents))}
    has_own_address = bool(leftover.path) or leftover.node.address not in unusable

    return has_own_address and look_at(cluster, leftover.node).is_readable


def _expire(site: Site, leftover: Leftover, reporter: Reporter) -> None:
    try:
        with connect_examined(site.config.cluster, leftover.node) as node:
            point = _save(site, leftover.replace(saved_at=""), node, reporter).point
            if point and not verify(site, VerifyRequest(point=point, deep=True), reporter).verified:
                raise SourceFailed(f"its backup {point} has failed the test")

            if leftover.path:
                install_k3s.run_script(node, 'rm -rf -- "$1"', leftover.path, deadline=_DELETE_SECONDS)
                reporter.note(
                    printable(f"deleted {leftover.name} ({format_size(leftover.size)}); backup {point} has it")
                )
    except DrkitError as error:
        process.check_interrupt()
        reporter.warn(printable(f"{leftover.name} has expired, but is kept: {error.message}"))
        return

    forget_leftover(site.config.cluster.name, leftover.node, leftover.path)
