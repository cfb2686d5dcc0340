"""The steps that connect the new machines through WireGuard or Tailscale, before k3s is configured on them.

A rebuild has such a step only if the old nodes' files show that VPN. Tailscale that k3s does not log in to comes back
later, once the old node is off. A rehearsal stays out of the *tailnet*, the user's Tailscale network, where its nodes
would compete for the routes of the live cluster.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.install_k3s import run_script
from drkit.restore.rebuild.node_setups import JoinedTailnet, MachineStep, NodeSetups, WriteNodeFiles
from drkit.sources.k3s.details import ServerFilesDetails
from drkit.sources.k3s.host.files import TAILSCALE_STATE
from drkit.sources.k3s.network import tailscale
from drkit.sources.k3s.network.tailscale import TailscaleLogin
from drkit.sources.k3s.network.wireguard import MeshInterface, mesh_files
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.target.machines import TargetMachines

_PARALLEL_MACHINES = 16
_INSTALL_SECONDS = 900.0
_LOGIN_SECONDS = 120.0

# The arguments are the interfaces to start.
_WIREGUARD_SCRIPT = """
if ! command -v wg-quick >/dev/null; then
    if command -v apt-get >/dev/null; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get -q update && apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends wireguard-tools
    else
        dnf -y install wireguard-tools
    fi >&2 || { echo 'cannot install wireguard-tools' >&2; exit 1; }
fi
for interface; do
    systemctl enable --quiet "wg-quick@$interface" && systemctl restart "wg-quick@$interface" && continue
    journalctl --unit "wg-quick@$interface" --lines 10 --no-pager --output=cat >&2
    exit 1
done
"""

_INSTALL_TAILSCALE_SCRIPT = f"""
if ! command -v tailscale >/dev/null; then
    {install_k3s.FETCH_INSTALLER_SCRIPT}
    sh "$script" </dev/null >&2 || exit 1
fi
systemctl enable --quiet --now tailscaled
"""

# The key comes from stdin. k3s would expose it as an argument, but skips its own login if the client is logged in.
# The arguments are further options of `tailscale up`.
_LOGIN_SCRIPT = """
if ! tailscale status --json | grep -q '"BackendState": "Running"'; then
    key=$(mktemp -p /run) || exit 1
    trap 'rm -f "$key"' EXIT
    cat >"$key" && tailscale up --auth-key="file:$key" --timeout=60s --reset "$@" >&2 || exit 1
fi
tailscale status --json --peers=false
"""

# The state comes from stdin, and $1 is its path. A machine that is in a tailnet already keeps its own identity.
_RESTORE_STATE_SCRIPT = """
is_running() { tailscale status --json | grep -q '"BackendState": "Running"'; }
is_running && exit 0

systemctl stop tailscaled && install -D -m 600 /dev/stdin "$1" && systemctl start tailscaled || exit 1
for attempt in $(seq 30); do
    is_running && exit 0
    sleep 2
done
echo 'tailscaled does not log in with the backed-up state; its key may have expired' >&2
exit 1
"""


class StartWireguard(Step):
    """Starts the WireGuard interfaces that have another one of the machines as a peer. There may be none."""

    action = "wireguard"
    title = "connect the machines through WireGuard, with the old keys and the new endpoints"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> None:
        machines = call.context.shared(TargetMachines)
        setups = call.context.shared(NodeSetups)
        mesh = {name: interfaces for name, interfaces in setups.mesh().items() if interfaces}

        def start(name: str) -> None:
            _start_wireguard(machines.node(name), mesh[name])

        with process.thread_pool(_PARALLEL_MACHINES, "wireguard") as pool:
            list(pool.map(start, mesh))

        # Peers outside the restore have lost their Endpoint: they would drop the old machine, which has the same key.
        # The report lists them among the settings that the user has to update.
        for name, interfaces in mesh.items():
            for interface in interfaces:
                if interface.undialed:
                    outside_peers = ", ".join(interface.undialed)
                    call.reissue("WireGuard", f"{interface.name} of {name} has no Endpoint for {outside_peers}")


def _start_wireguard(node: Node, interfaces: list[MeshInterface]) -> None:
    packed = install_k3s.pack_files(mesh_files(interfaces))
    run_script(node, install_k3s.UNPACK_SCRIPT, stdin=packed)

    names = [interface.name for interface in interfaces]
    run_script(node, _WIREGUARD_SCRIPT, *names, deadline=_INSTALL_SECONDS)


class JoinTailnet(Step):
    """Logs the nodes in before k3s does, so that their settings can have the addresses in the tailnet."""

    action = "tailscale"
    title = "install Tailscale, and log the nodes in"
    category = StepCategory.MACHINES
    previews_preflight = True

    @classmethod
    def check(cls, context: RestoreContext) -> None:
        """Refuse a missing installer, and a backed-up key that is too old to work."""
        settings = context.target.tailscale
        if isinstance(settings.installer, Path) and not settings.installer.is_file():
            raise PreflightFailed(
                f"targets.{context.plan.target}.tailscale.installer: cannot read {settings.installer}"
            )

        needs_backed_up_keys = not settings.auth_key and not _has_joined(context)
        if not needs_backed_up_keys:
            return

        for step in context.plan.steps_of(WriteNodeFiles):
            if not step.source:
                continue

            written_at = ServerFilesDetails.of(context.sources[step.source]).expiring_key_since
            if written_at and SystemClock().now() - written_at > tailscale.MAX_KEY_AGE:
                reason = f"it was written at {format_timestamp(written_at)}, and an auth key lasts at most 90 days"
                raise _unusable_key(context, step.machine.name, reason)

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        """Ask Tailscale about each key. Refuse one that cannot work, and warn of the first that cannot be checked."""
        if _has_joined(context):
            return

        logins = _logins(context)
        one_machine_per_login = {(login.key, login.tags): machine for machine, login in logins.items()}

        warnings = []
        for machine in one_machine_per_login.values():
            try:
                problem = tailscale.find_key_problem(logins[machine])
            except tailscale.KeyNotChecked as error:
                warnings.append(f"the Tailscale key of {machine} cannot be checked in advance: {error.message}")
            else:
                if problem:
                    raise _unusable_key(context, machine, problem)

        if warnings:
            context.reporter.warn(warnings[0])

    def run(self, call: StepCall) -> JoinedTailnet:
        context = call.context
        logins = _logins(context)

        def join(name: str) -> tuple[str, ...]:
            node = context.shared(TargetMachines).node(name)
            _install_tailscale(node, context)
            return _log_in(node, logins[name], context)

        with process.thread_pool(_PARALLEL_MACHINES, "tailscale") as pool:
            addresses = dict(zip(logins, pool.map(join, logins), strict=True))

        call.reissue("Tailscale", "remove the old nodes from the tailnet, which may still route the pod ranges to them")
        return JoinedTailnet(addresses=addresses)


class RestoreTailscale(MachineStep):
    """Gives a machine the identity of its old node in the tailnet. Two machines with one key would drop each other."""

    action = "tailscale-state"
    title = "install Tailscale, with the old node's name and addresses"
    category = StepCategory.MACHINES

    def run(self, call: StepCall) -> None:
        node = self.node(call)
        state = call.context.shared(NodeSetups).old_nodes()[self.machine.name].files[TAILSCALE_STATE]

        try:
            _install_tailscale(node, call.context)
            run_script(node, _RESTORE_STATE_SCRIPT, TAILSCALE_STATE, stdin=state.content, deadline=_LOGIN_SECONDS)
        except RestoreFailed as error:
            call.partial(f"Tailscale on {self.machine.name}", reason=error.message, retry="run tailscale up there")


def _has_joined(context: RestoreContext) -> bool:
    """Return whether an earlier attempt has logged the machines in. The keys then no longer need to work."""
    return bool(context.results_of(JoinedTailnet))


def _logins(context: RestoreContext) -> dict[str, TailscaleLogin]:
    """Return the login of each machine that has one. The target's key replaces the backed-up keys."""
    setups = context.shared(NodeSetups)

    logins = {}
    for name, old in setups.old_nodes().items():
        if login := tailscale.find_login(old.files):
            logins[name] = login

    new_key = setups.tailscale_key()
    return {name: replace(login, key=new_key or login.key) for name, login in logins.items()}


def _key_hint(context: RestoreContext) -> str:
    return f"create a reusable auth key, and set targets.{context.plan.target}.tailscale.auth_key"


def _unusable_key(context: RestoreContext, machine: str, reason: str) -> PreflightFailed:
    return PreflightFailed(f"the Tailscale key of {machine} cannot work: {reason}", _key_hint(context))


def _install_tailscale(node: Node, context: RestoreContext) -> None:
    url, script = install_k3s.locate_installer(context.target.tailscale.installer)

    try:
        run_script(node, _INSTALL_TAILSCALE_SCRIPT, url, stdin=script, deadline=_INSTALL_SECONDS)
    except RestoreFailed as error:
        hint = f"install it on the machine, or set targets.{context.plan.target}.tailscale.installer"
        raise RestoreFailed(f"cannot install Tailscale: {error.message}", hint) from error


def _log_in(node: Node, login: TailscaleLogin, context: RestoreContext) -> tuple[str, ...]:
    """Log a machine in, unless it already is, and return its addresses in the tailnet."""
    arguments = []
    if login.control_server:
        arguments.append(f"--login-server={login.control_server}")
    arguments.extend(login.extra_arguments)

    try:
        status = run_script(node, _LOGIN_SCRIPT, *arguments, stdin=login.key.encode(), deadline=_LOGIN_SECONDS)
    except RestoreFailed as error:
        hint = f"if the key is refused, {_key_hint(context)}"
        raise RestoreFailed(f"cannot log in to Tailscale: {error.message}", hint) from error

    return tuple(json.loads(status)["TailscaleIPs"])
