"""Restoring an external etcd: choose its hosts, install it, and restore the snapshot on every member.

See etcd.io/docs/v3.5/op-guide/recovery. A member may share its host with k3s.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from drkit.cluster.kube.fields import parse_version
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import ConfigurationError, PreflightFailed, RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.common.tar import read_tar
from drkit.common.waiting import NotReady, wait_for
from drkit.config.sections import Server
from drkit.sources.k3s.datastore.external import require_healthy_etcd
from drkit.sources.k3s.details import ETCD_HOST, EtcdHostDetails
from drkit.sources.k3s.etcd_hosts import settings
from drkit.sources.k3s.etcd_hosts.certificates import VALID_YEARS
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.datastore import DatastoreArchive, upload_archive
from drkit.sources.k3s.restore.install_k3s import run_script
from drkit.sources.k3s.restore.node_setups import DATASTORE, MachineStep, NodeSetups
from drkit.steps.base import RestoreContext, StepCall
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.plan_draft import PlanDraft
from drkit.target.infrastructure import checking_hosts, connect_host
from drkit.target.machines import assign_old_nodes
from drkit.vault.points.archive_reader import open_checked

_STAMP = "/etc/drkit/restore-etcd"
_SNAPSHOT = "/var/lib/etcd/drkit-snapshot"
_BLOCK_BYTES = 256 * 1024
_RESTORE_SECONDS = 1800.0
_HEALTHY_SECONDS = 120.0
_DEFAULT_QUOTA_BYTES = 2 * 1024**3
_QUOTA = "quota-backend-bytes"
_IN_USE_SCRIPT = """
if [ -e "$1" ]; then exit; fi
if systemctl is-active --quiet etcd; then echo 'etcd is running'; fi
find /var/lib/etcd -name member 2>/dev/null | head -n 1
"""
_VERSION_SCRIPT = "if command -v etcdutl >/dev/null || command -v etcdctl >/dev/null; then etcd --version; fi; exit 0"
_INSTALL_SCRIPT = 'for program; do chmod 755 "$program.new" && mv -f "$program.new" "$program" || exit; done'
_WIPE_SCRIPT = f"""
systemctl stop etcd 2>/dev/null
id etcd >/dev/null 2>&1 || useradd --system --user-group --home-dir /var/lib/etcd --shell /usr/sbin/nologin etcd || exit
rm -rf -- {settings.DATA_DIRECTORY} && mkdir -p /var/lib/etcd && chmod 700 /var/lib/etcd
"""
# The higher revision ends the watches of any client that has seen the old cluster. etcd has the option since 3.5.10.
_RESTORE_SCRIPT = f"""
export ETCDCTL_API=3
tool=$(command -v etcdutl || command -v etcdctl)
if "$tool" snapshot restore --help | grep -q bump-revision; then
    set -- "$@" --bump-revision=1000000000 --mark-compacted
fi
"$tool" snapshot restore {_SNAPSHOT} "$@" && rm {_SNAPSHOT} && chown -R etcd: /var/lib/etcd {settings.MEMBER_KEY}
"""


def choose_etcd_members(draft: PlanDraft) -> list[PlannedMachine]:
    """Return the machines that will run etcd: those of the target, or else the successors of the old hosts.

    Raises:
        ConfigurationError: the target has no such machines, and its provider cannot create them.
    """
    target = draft.target
    old = [source.name.partition("/")[2] for source in draft.of_kind(ETCD_HOST)]
    successors = {machine.old_node: machine.name for machine in draft.machines}
    names = [host.name if isinstance(host, Server) else host for host in target.etcd]
    if not names and (target.creates_servers or successors.keys() >= set(old)):
        names = [successors.get(name, name) for name in old]
    section = f"targets.{draft.request.target}.etcd"
    if not names or len(set(names)) < len(names):
        raise ConfigurationError(
            f"{section}: expected each host for the cluster's external etcd once",
            "list spare hosts there, or the names of the target's servers; or restore with --mode manifests",
        )
    if not old and target.creates_servers:
        raise PreflightFailed(
            "new servers have no etcd, and the backup has none because cluster.etcd was not set",
            "restore to existing servers that have etcd and etcdutl, or with --mode manifests",
        )
    nodes = {machine.name: machine for machine in draft.machines}
    own = assign_old_nodes(
        [name for name in names if name not in nodes], [name for name in old if name not in successors]
    )
    machines = nodes | {name: PlannedMachine(name=name, role="etcd", old_node=host) for name, host in own}
    return [machines[name] for name in names]


def choose_etcd_source(draft: PlanDraft, member: PlannedMachine) -> str:
    """Return the backup of the member's old host, or else of any other; empty if there is none."""
    names = [source.name for source in draft.of_kind(ETCD_HOST)]
    own = f"{ETCD_HOST}/{member.old_node}"
    return own if own in names else next(iter(names), "")


class InstallEtcd(MachineStep):
    """Its source has the programs of an old host, so that no download is needed, and the version is the same."""

    action = "etcd"
    title = "install etcd without starting it; fails if the machine has the data of another one"

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if context.target.creates_servers:
            return
        for step in context.plan.steps_of(cls):
            node = connect_host(context, step.machine.name)
            with checking_hosts():
                install_k3s.require_unclaimed(node, context.restore_id)
                _require_no_etcd_data(node)
                if not step.source and not _installed_version(node):
                    raise PreflightFailed(
                        f"{node.name} has no etcd, and the backup has none because cluster.etcd was not set",
                        "install etcd and etcdutl of the old version there, without starting it",
                    )

    def run(self, call: StepCall) -> None:
        node = self.node(call)
        _require_no_etcd_data(node)
        node.write(_STAMP, b"", mode=0o600)
        if not self.source:
            return
        details = EtcdHostDetails.of(call.source)
        if _installed_version(node) == parse_version(details.version):
            return
        paths = {old: f"/usr/local/bin/{old.rpartition('/')[2]}" for old in (details.server, details.tool)}
        with open_checked(call.vault, call.source) as reader:
            for entry, content in read_tar(reader):
                if path := paths.get(f"/{entry.name}"):
                    blocks = iter(partial(content.read, _BLOCK_BYTES), b"")
                    node.pipe(["sh", "-c", 'cat >"$1.new"', "sh", path], blocks, size=entry.size)
        run_script(node, _INSTALL_SCRIPT, *paths.values())  # only now has the archive's checksum been verified
        if not _installed_version(node):
            raise RestoreFailed(
                f"{node.name}: the backed-up etcd does not run there",
                f"install etcd {details.version} and etcdutl without starting it, then --resume",
            )


def _installed_version(node: Node) -> tuple[int, int, int] | None:
    return parse_version(run_script(node, _VERSION_SCRIPT).partition("\n")[0].rpartition(" ")[2])


def _require_no_etcd_data(node: Node) -> None:
    if found := run_script(node, _IN_USE_SCRIPT, _STAMP).strip():
        raise TargetNotEmpty(
            f"{node.name} is in use: {'; '.join(found.splitlines())}",
            "use a clean machine; or, if its data is not needed: systemctl stop etcd; rm -r /var/lib/etcd",
        )


class RestoreExternalEtcd(MachineStep):
    """``machine`` is the first server, which must reach every member with its new certificate."""

    action = "datastore"
    title = "restore the snapshot on every etcd host, with new certificates; wait until all are healthy"
    loads_source = True

    source: str = DATASTORE

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        context.shared(NodeSetups).token()

    def run(self, call: StepCall) -> None:
        members = call.context.plan.steps_of(InstallEtcd)
        nodes = [member.node(call) for member in members]
        stamp = _archive(call).stamp(call.context.restore_id)
        if any(node.read(_STAMP) != stamp for node in nodes):
            with process.thread_pool(len(members), "etcd") as pool:
                list(pool.map(partial(_restore_member, call), members))
        for node in nodes:
            install_k3s.enable_unit(node, "etcd")
        self._wait_until_healthy(call, nodes)
        call.reissue(
            "certificates of other clients of etcd",
            f"it has a new CA for {VALID_YEARS} years, {settings.AUTHORITY_PATH} on {nodes[0].name}",
        )

    def _wait_until_healthy(self, call: StepCall, members: Sequence[Node]) -> None:
        def check() -> None:
            try:
                require_healthy_etcd(self.node(call), self.setup(call).settings)
            except SourceFailed as error:
                raise NotReady(error.message) from error

        hint = "the servers must reach the etcd hosts on 2379/tcp, and these each other on 2380/tcp; then --resume"
        try:
            wait_for("the restored etcd", check, seconds=_HEALTHY_SECONDS, error=RestoreFailed, hint=hint)
        except RestoreFailed as error:
            error.message += f"\n{members[0].name}: {install_k3s.read_unit_log(members[0], 'etcd')}"
            raise


def _archive(call: StepCall) -> DatastoreArchive:
    return DatastoreArchive(call.vault, call.source)


def _restore_member(call: StepCall, member: InstallEtcd) -> None:
    context = call.context
    node = member.node(call)
    archive = _archive(call)
    etcd = context.shared(NodeSetups).etcd()
    tuning = dict(EtcdHostDetails.of(context.sources[member.source]).options) if member.source else {}
    if _QUOTA not in tuning and 2 * archive.source.size > _DEFAULT_QUOTA_BYTES:
        tuning[_QUOTA] = str(2 * archive.source.size)
    install_k3s.require_marker(node, context.restore_id)
    node.write(_STAMP, b"", mode=0o600)
    run_script(node, _WIPE_SCRIPT)
    files = etcd.member_files(member.machine.name, tuning)
    run_script(node, install_k3s.UNPACK_SCRIPT, stdin=install_k3s.pack_files(files))
    upload_archive(node, _SNAPSHOT, archive)
    options = [f"--{name}={value}" for name, value in etcd.identity(member.machine.name).items()]
    run_script(node, _RESTORE_SCRIPT, *options, deadline=_RESTORE_SECONDS)
    node.write(_STAMP, archive.stamp(context.restore_id), mode=0o600)
