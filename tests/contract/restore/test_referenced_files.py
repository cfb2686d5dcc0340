"""Files that settings name are archived and restored, or reported."""

from __future__ import annotations

import io
import os
from pathlib import Path

import pytest

from drkit.cluster.nodes.base import MAX_FILE_BYTES
from drkit.common.errors import TargetNotEmpty
from drkit.restore.rebuild import install_k3s
from drkit.restore.rebuild.node_replacement import SKIP_FILE_CONTENT, OldNode
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.sources.k3s.file_archive import read_node_files
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.target.machines import NewNode
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.k3s.rewritten_files import AGENT, CONFIG, FIRST, SERVER, UNIT, rewrite_node
from tests.support.lab.node_access import read_source
from tests.support.restore.planning import make_backup, reference_sources, resolve_restore
from tests.support.restore.step_runner import StepRunner
from tests.support.vault.memory_vault import MemoryVault, store_source

pytestmark = pytest.mark.hours

FILE = "/srv/own/file"
AGENT_ETC = "/var/lib/rancher/k3s/agent/etc"
TEMPLATE = f"{AGENT_ETC}/containerd/config-v3.toml.tmpl"
CASES = {
    "resolver": {CONFIG: f"resolv-conf: {FILE}"},
    "flannel": {CONFIG: f"flannel-cni-conf: {FILE}"},
    "s3": {CONFIG: f"etcd-s3-endpoint-ca: {FILE}"},
    "unknown setting": {CONFIG: f"kubelet-arg: [future={FILE}]"},
    "list in a value": {CONFIG: f"kube-apiserver-arg: ['tls-sni-cert-key=/srv/c,{FILE}:a.example']", "/srv/c": ""},
    "flag with dashes": {UNIT: f"ExecStart=/usr/local/bin/k3s server --kubelet-arg --tls-cert-file={FILE}"},
    "flags in a variable": {UNIT: "ExecStart=/usr/local/bin/k3s server $A", f"{UNIT}.env": f"A='--resolv-conf {FILE}'"},
    "variable": {f"{UNIT}.env": f"K3S_RESOLV_CONF='{FILE}'"},
    "environment file": {UNIT: "EnvironmentFile=/srv/env", "/srv/env": f"SSL_CERT_FILE={FILE}"},
    "unit's script": {f"{UNIT}.d/own.conf": f"ExecStartPre={FILE} --wait"},
    "own configuration": {UNIT: "Environment=K3S_CONFIG_FILE=/srv/k", "/srv/k.d/a.yml": f"flannel-conf: {FILE}"},
    "kubelet file": {CONFIG: "kubelet-arg: config=/etc/kubelet.yaml", "/etc/kubelet.yaml": f"resolvConf: {FILE}"},
    "kubelet drop-in": {UNIT: "", f"{AGENT_ETC}/kubelet.conf.d/50-own.conf": f'{{"tlsCertFile": "{FILE}"}}'},
    "directory": {CONFIG: "kubelet-arg: [config-dir=/srv/own/]"},
    "relative": {CONFIG: "kube-apiserver-arg: [admission-control-config-file=/srv/a]", "/srv/a": "- path: own/file"},
    "registry": {"/etc/rancher/k3s/registries.yaml": f"configs:\n  r.example:\n    tls: {{ca_file: {FILE}}}"},
    "containerd": {TEMPLATE: f'{{{{ template "base" . }}}}\n  base_runtime_spec = "{FILE}"'},
    "containerd import": {TEMPLATE: 'imports = [\n  "/srv/*.toml",\n]', "/srv/a.toml": f"ConfigPath = '{FILE}'"},
    "datastore's URL": {CONFIG: f"datastore-endpoint: postgres://k3s:pw@db/k3s?sslmode=verify-ca&sslrootcert={FILE}"},
    "URL in a variable": {f"{UNIT}.env": "K3S_DATASTORE_ENDPOINT='postgres://db/k3s?sslkey=%2Fsrv%2Fown%2Ffile'"},
    "libpq's variable": {f"{UNIT}.env": f"PGSSLKEY={FILE}"},
    "credentials": {f"{UNIT}.env": f"GOOGLE_APPLICATION_CREDENTIALS={FILE}"},
    "bundle": {CONFIG: "kube-apiserver-arg: [egress-selector-config-file=/srv/a]", "/srv/a": f"caBundle: {FILE}"},
    "appended argument": {CONFIG: "kubelet-arg: [config+=/srv/a]", "/srv/a": f"resolvConf: {FILE}"},
    "working directory": {
        CONFIG: "kube-apiserver-arg: [admission-control-config-file=a.yaml]",
        f"{SERVER}/a.yaml": f"- path: {FILE}",
    },
    "interpreted script": {f"{UNIT}.d/own.conf": f"ExecStartPre=/bin/bash -e {FILE}"},
    "optional script": {f"{UNIT}.d/own.conf": f"ExecStartPost=-{FILE}"},
    "command's input": {f"{UNIT}.d/own.conf": f"ExecStartPre=/bin/sh -c 'iptables-restore <{FILE}; true'"},
    "systemd credential": {f"{UNIT}.d/own.conf": f"LoadCredential=token:{FILE}"},
}


def restore(old: DirectoryNode, role: NewNode = FIRST, existing: dict[str, str] | None = None) -> DirectoryNode:
    """Back a node up and write its files to a new one."""
    new = DirectoryNode(old.root.with_name("new"), existing or {})
    install_k3s.write_node_files(new, rewrite_node(OldNode("old", files=old.back_up()[0]), role))
    return new


@pytest.mark.parametrize("case", CASES)
def test_a_named_file_is_restored(case: str, tmp_path: Path) -> None:
    """The file keeps its content and mode, and the files that refer to it are restored too."""
    new = restore(DirectoryNode(tmp_path / "old", {**CASES[case], FILE: "content"}))
    assert new.path(FILE).read_text() == "content"
    assert new.path(FILE).stat().st_mode & 0o777 == 0o640
    assert all(new.path(path).exists() for path in CASES[case])


def test_symbolic_links_are_followed_on_an_agent(tmp_path: Path) -> None:
    """A linked configuration and a chain of links arrive as files."""
    old = DirectoryNode(
        tmp_path / "old", {"/srv/k3s": "flannel-conf: /srv/first", FILE: "content", f"{CONFIG}.d/x": ""}
    )
    for link, target in ((CONFIG, "/srv/k3s"), ("/srv/first", "second"), ("/srv/second", "own/file")):
        old.path(link).symlink_to(target)
    assert restore(old, AGENT).path("/srv/first").read_text() == "content"


def test_logs_data_and_generated_files_are_left_alone(tmp_path: Path) -> None:
    """Paths that k3s or the operating system write are neither restored nor reported."""
    paths = ["/var/audit.log", "/srv/volumes/a", "/etc/resolv.conf", f"{SERVER}/tls/client-ca.crt", "/root/kubeconfig"]
    config = (
        f"kube-apiserver-arg: [audit-log-path=/var/audit.log, client-ca-file={SERVER}/tls/client-ca.crt]\n"
        "default-local-storage-path: /srv/volumes\nresolv-conf: /etc/resolv.conf\nwrite-kubeconfig: /root/kubeconfig\n"
        "kubelet-arg: [kubelet-cgroups=/system.slice, root-dir=/srv]\n# flannel-conf: /srv/commented\n"
    )
    generated = f"{AGENT_ETC}/kubelet.conf.d/00-k3s-defaults.conf"
    old = DirectoryNode(tmp_path / "old", {CONFIG: config, **dict.fromkeys([*paths, generated], "x")})
    new = restore(old)
    assert [path for path in (*paths, generated) if new.path(path).exists()] == []
    assert not old.back_up()[1].get("not_archived")


def test_files_that_cannot_be_archived_are_recorded(tmp_path: Path) -> None:
    """A missing file, a large one and a packaged program do not fail the backup; the descriptor names them."""
    config = "flannel-conf: /srv/missing\nimage-credential-provider-bin-dir: /srv/own"
    old = DirectoryNode(tmp_path / "old", {CONFIG: config, FILE: "", TEMPLATE: 'BinaryName = "/usr/bin/env"'})
    os.truncate(old.path(FILE), MAX_FILE_BYTES + 1)
    assert old.back_up()[1]["not_archived"] == ["/srv/missing", FILE, "/usr/bin/env"]


@pytest.mark.parametrize(
    ("files", "reported"),
    [
        (CASES["interpreted script"], [FILE]),
        (CASES["datastore's URL"], [FILE]),
        (
            {CONFIG: "kube-apiserver-arg: [audit-policy-file=audit.yaml, runtime-config=a.b/v1]"},
            [f"{SERVER}/audit.yaml"],
        ),
        (
            {UNIT: "Requires=network-online.target srv.mount\nBindsTo=wg-quick@a.service"},
            ["srv.mount", "wg-quick@a.service"],
        ),
        ({CONFIG: "container-runtime-endpoint: unix:///run/crio/crio.sock"}, ["unix:///run/crio/crio.sock"]),
        ({UNIT: "ExecStart=/usr/local/bin/k3s server --docker --debug"}, ["docker.service"]),
        ({CONFIG: "docker: false\ncontainer-runtime-endpoint: /run/k3s/containerd/containerd.sock"}, []),
        ({UNIT: "Wants=a.service\nExecStartPre=-/srv/a\nExecStartPre=/bin/rm -f /srv/b"}, []),
    ],
)
def test_whatever_k3s_needs_to_start_is_reported(files: dict[str, str], reported: list[str], tmp_path: Path) -> None:
    """Services and container runtimes cannot be archived."""
    assert DirectoryNode(tmp_path, files).back_up()[1].get("not_archived", []) == reported


def test_the_users_charts_and_seccomp_profiles_are_restored(tmp_path: Path) -> None:
    """HelmCharts and pods name these files. k3s brings its own charts and manifests."""
    own = [f"{SERVER}/static/charts/traefik-forward-auth-1.0.0.tgz", "/var/lib/kubelet/seccomp/profiles/audit.json"]
    packaged = [f"{SERVER}/static/charts/traefik-crd-34.2.1+up34.2.0.tgz", f"{SERVER}/manifests/gateway-api-crd.yaml"]
    new = restore(DirectoryNode(tmp_path / "old", dict.fromkeys([*own, *packaged], "x")))
    assert [path for path in (*own, *packaged) if new.path(path).exists()] == own


def test_a_custom_snapshot_directory_is_created(tmp_path: Path) -> None:
    """k3s creates only the default one, and takes no snapshot without it."""
    new = restore(DirectoryNode(tmp_path / "old", {CONFIG: "etcd-snapshot-dir: /srv/a/b", "/srv/a/b/snapshot": ""}))
    assert list(new.path("/srv/a/b").iterdir()) == []
    assert new.path("/srv/a/b").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize(
    ("files", "protected"),
    [
        ({CONFIG: "protect-kernel-defaults: true"}, True),
        ({CONFIG: "kubelet-arg: [--protect-kernel-defaults=true]"}, True),
        ({CONFIG: "kubelet-arg: [config=/srv/a]", "/srv/a": "protectKernelDefaults: true"}, True),
        ({CONFIG: "protect-kernel-defaults: false"}, False),
    ],
)
def test_a_hardened_node_gets_its_kernel_parameters(files: dict[str, str], tmp_path: Path, *, protected: bool) -> None:
    """With this setting of the CIS hardening guide, the kubelet exits instead of setting them."""
    sysctl = {"/srv/bin/sysctl": '#!/bin/sh\ncat "$2" >/run/applied'}
    new = restore(DirectoryNode(tmp_path / "old", files), AGENT, existing=sysctl)
    assert new.path("/run/applied").exists() == protected
    assert not protected or "vm.overcommit_memory=1\n" in new.path("/run/applied").read_text()


@pytest.mark.parametrize("case", ["resolver", "command's input"])
def test_a_file_that_describes_the_new_server_is_kept(case: str, tmp_path: Path) -> None:
    """Pods can reach the new network's name servers, and a unit's command may name a file such as /etc/hosts."""
    old = DirectoryNode(tmp_path / "old", {**CASES[case], FILE: "old"})
    assert restore(old, existing={FILE: "new"}).path(FILE).read_text() == "new"


def test_manifests_in_subdirectories_are_resumed(tmp_path: Path) -> None:
    """No packaged manifest is suspended through its base name, and only the user's own .skip files remain."""
    names = ["a b/c/app.yaml", "infra/coredns.yaml", "auth-reader.yaml", "metrics-server/auth-reader.yaml", "x/y.skip"]
    new = restore(DirectoryNode(tmp_path / "old", {f"{SERVER}/manifests/{name}": "" for name in names}))
    assert {path.name for path in new.root.rglob("*.skip")} == {"app.yaml.skip", "y.skip"}
    install_k3s.remove_skip_files(new, rewrite_node(OldNode("old")).settings, SKIP_FILE_CONTENT)
    assert {path.name for path in new.root.rglob("*.skip")} == {"y.skip"}


def test_a_missing_file_is_reported_before_anything_is_created(tmp_path: Path) -> None:
    """The backup, the restore's plan and its preflight all name the node and the file."""
    vault = MemoryVault("cluster")
    entry = store_source(vault, ServerFilesSource(DirectoryNode(tmp_path / "k3s-mgr", CASES["flannel"])))
    (warning,) = entry.details["gaps"].values()
    assert f"k3s-mgr: a setting names {FILE}" in warning
    backup = make_backup([*reference_sources()[:2], entry])
    plan = resolve_restore(backup, target={})
    assert warning in plan.warnings
    runner = StepRunner(plan, backup.sources.values(), {"cluster": vault})
    assert NodeSetups(runner.context).missing_files() == [warning]


def test_large_archived_files_do_not_stop_a_restore(tmp_path: Path) -> None:
    """A large manifest is restored; a large extra file stays in the archive."""
    manifest = f"{SERVER}/manifests/crds.yaml"
    large = "x" * (MAX_FILE_BYTES + 1)
    content, _ = read_source(ServerFilesSource(DirectoryNode(tmp_path, {manifest: large, FILE: large}), (FILE,)))
    assert set(read_node_files(io.BytesIO(content))) == {manifest}


def test_a_server_that_ran_k3s_is_refused_with_the_files_to_remove(tmp_path: Path) -> None:
    """The uninstall script leaves the node's password behind."""
    with pytest.raises(TargetNotEmpty) as excinfo:
        install_k3s.require_unclaimed(DirectoryNode(tmp_path, {"/etc/rancher/node/password": ""}), "restore-1")
    assert "rm /etc/rancher/node/password" in excinfo.value.hint
