"""The user's own tools rebuild a lost cluster on a hollow server, and a blank machine brings its data back.

The test applies what the installer and Argo CD would. ``test_refill_databases.py`` has databases and the real Flux.
"""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.nodes.identify import identify_node
from drkit.cluster.nodes.owner_keys import KEY_COMMENT
from drkit.cluster.views.nodes import NodeView
from drkit.common.errors import PreflightFailed
from drkit.config.sections import SshConfig
from drkit.setup.vault_keys import ensure_key
from drkit.sources.objects.restore.secret_passwords import secret_values
from tests.support.hollow.node_agent import STARTED_PODS, STORAGE
from tests.support.hollow.servers import HollowServer, hollow_network
from tests.support.kube.gitops_objects import application, definition
from tests.support.kube.refill_objects import (
    claim,
    controller,
    deployment,
    helm_installed,
    manifest,
    namespace,
    sealing_key,
    secret,
)
from tests.support.recovery_key import CREATE_KEY, KEY_FILE, take_recovery_key
from tests.support.site import PASSPHRASE, Site

pytestmark = pytest.mark.slow

REFILL = ("restore", f"--recovery-key={KEY_FILE}", "--kubeconfig=kubeconfig", "--confirm=k3s")
DATA = {"persistentVolumeClaim": {"claimName": "data"}}
PHOTOS = {"hostPath": {"path": "/mnt/photos"}}


def test_rebuilt_cluster_gets_its_data_and_is_adopted(site: Site, tmp_path_factory: pytest.TempPathFactory) -> None:
    owner = site
    blank = replace(owner, path=tmp_path_factory.mktemp("blank"))

    with hollow_network(owner.path) as network:
        old = network.boot("old")
        install(old, owner)
        deploy_by_hand(old)
        old.run(f"for place in {STORAGE}/*_data /mnt/photos; do rm -f $place/*; echo precious >$place/orders; done")
        own_key = ensure_key(owner.path / "node-key", KEY_COMMENT)
        old.run("cat >>/root/.ssh/authorized_keys", own_key)
        protect(owner, blank)
        assert_refill_can_be_chosen(owner)

        # The owner's installer knows only the owner's key.
        shutil.copytree(owner.path / ".ssh", blank.path / ".ssh")
        new = network.boot("new")
        install(new, blank)
        assert_impostors_are_refused(old, new, owner.path / ".ssh/id_ed25519", blank.path / "kubeconfig")

        plan = blank.run(*REFILL, "--plan", "--json", expect=16).json()["plan"]
        (refusal,) = plan["refusals"]
        assert f"the old cluster is not dead: old at {old.address}:22" in refusal["message"]
        assert "revert Secret shop/keys: data.generated" in plan["changes"]

        old.lose()
        controller_before = pods(new, "sealed-secrets")
        report = blank.run(*REFILL, "--json").json()
        assert (report["verified"], report["differing_objects"]) == (True, 0)
        assert "lead to the new cluster: shop.example.org" in str(report["todo"])
        assert_data_is_back(new)
        assert_objects_are_merged(new)
        assert pods(new, "sealed-secrets").isdisjoint(controller_before)

        done = [finding["subject"] for finding in report["adoption"] if finding["severity"] == "ok"]
        assert {"configuration", "backup", "verification"} <= set(done)
        assert own_key in new.run("cat /root/.ssh/authorized_keys")
        assert blank.run("status", "--json", expect=None).json()["rehearsal"]["is_real"]
        assert "has its data already" in blank.run(*REFILL, expect=14).err


def install(server: HollowServer, user: Site) -> None:
    """Do the work of the installer and of Git. Each value that differs between two runs is the server's name."""
    server.start_k3s({"cluster-init": True, "token": f"the-token-of-{server.name}"})
    (user.path / "kubeconfig").write_text(server.kubeconfig())

    from_installer = [
        definition("argoproj.io/v1alpha1", "Application", "applications"),
        secret("kube-system/hcloud", token=server.name),
        *controller("kube-system/sealed-secrets", "create", "secrets"),
        sealing_key(server.name),
        namespace("shop"),
        *helm_installed(
            "shop/keys", secret("shop/keys", generated=f"by-{server.name}", given=server.name), given=server.name
        ),
    ]
    from_git = [
        claim("shop/data"),
        deployment("shop/web", DATA, PHOTOS, {"secret": {"secretName": "keys"}}),
        secret("shop/mail", password=server.name),
        manifest("v1", "ConfigMap", f"shop/only-{server.name}"),
        manifest("networking.k8s.io/v1", "Ingress", "shop/web", spec={"rules": [{"host": "shop.example.org"}]}),
    ]
    apply(server, from_installer, "kubectl")
    apply(server, from_git, "argocd-controller")
    server.run("k3s kubectl rollout status --namespace=shop --timeout=180s deployment/web")
    apply(server, [application("default/shop", from_git)], "kubectl")

    server.run(f"mkdir /mnt/photos; for place in {STORAGE}/*_data /mnt/photos; do touch $place/first-start; done")


def deploy_by_hand(server: HollowServer) -> None:
    """Deploy an application that is tied to the server's name, and to a storage class of the old provider."""
    storage = {"provisioner": "rancher.io/local-path", "volumeBindingMode": "WaitForFirstConsumer"}
    old_class = manifest("storage.k8s.io/v1", "StorageClass", "old-provider", **storage)
    apply(server, [old_class], f"deploy@{server.name}")  # as k3s deploys the installer's manifests

    objects = [
        namespace("notes"),
        claim("notes/data", storageClassName="old-provider"),
        deployment("notes/notes", DATA, nodeSelector={"kubernetes.io/hostname": server.name}),
    ]
    apply(server, objects, "kubectl")
    server.run("k3s kubectl rollout status --namespace=notes --timeout=180s deployment/notes")


def apply(server: HollowServer, objects: list[Object], manager: str) -> None:
    listing = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    server.run(f"k3s kubectl apply --server-side --field-manager={manager} --filename=-", listing)


def protect(owner: Site, blank: Site) -> None:
    """Take a backup, and give the blank machine the recovery key."""
    (owner.path / "passphrase").write_text(PASSPHRASE)

    ssh = {"user": "root", "key": "node-key", "known_hosts": ".ssh/known_hosts"}
    config = {
        "cluster": {"name": "k3s", "kubeconfig": "kubeconfig", "ssh": ssh},
        "vaults": {"cluster": {"url": str(owner.vault), "passphrase": {"file": "passphrase"}}},
        "schedule": {"external": True},
    }
    owner.config.write_text(json.dumps(config))
    owner.run("backup")
    owner.run(*CREATE_KEY)
    take_recovery_key(owner.path, blank.path)


def assert_refill_can_be_chosen(owner: Site) -> None:
    def finding() -> dict[str, str]:
        findings = owner.run("status", "--json", expect=None).json()["findings"]
        return next(finding for finding in findings if finding["subject"] in {"rebuild", "own-tools"})

    assert finding()["severity"] == "error"

    owner.run("status", "accept", "risk/own-tools")
    assert finding()["severity"] == "note"
    assert finding()["hint"].startswith("drkit restore --kubeconfig")


def assert_impostors_are_refused(old: HollowServer, new: HollowServer, key: Path, kubeconfig: Path) -> None:
    """Offer a node of another cluster, and another node of this one. Both accept the SSH key."""
    for name, machine, reason in (("new", old, "did not accept"), ("other", new, "knows it as system:node:new")):
        node = NodeView(name=name).as_server(name, machine.address)
        with pytest.raises(PreflightFailed, match=f"has not proved to be {name}: the API server {reason}"):
            identify_node(node, (), SshConfig(user="root", key=key), load_kubeconfig(kubeconfig))


def pods(server: HollowServer, app: str) -> set[str]:
    names = set(server.objects(f"pods --all-namespaces --selector=app={app}"))
    assert names
    return names


def assert_data_is_back(server: HollowServer) -> None:
    for place in (f"{STORAGE}/*_shop_data", f"{STORAGE}/*_notes_data", "/mnt/photos"):
        assert server.run(f"cd {place}; ls --almost-all; cat orders") == "orders\nprecious\n"

    (web,) = pods(server, "web")
    assert server.run(f"cat {STARTED_PODS}/shop_{web} {STARTED_PODS}/notes_*") == "orders\n" * 3


def assert_objects_are_merged(server: HollowServer) -> None:
    secrets = {name: secret_values(obj) for name, obj in server.objects("secrets --all-namespaces").items()}
    assert secrets["keys"] == {"generated": "by-old", "given": "new"}
    assert secrets["mail"] == {"password": "new"}
    assert secrets["hcloud"] == {"token": "new"}
    assert {"sealed-secrets-keyold", "sealed-secrets-keynew"} <= secrets.keys()
    assert "old.node-password.k3s" not in secrets

    assert set(server.objects("configmaps --namespace=shop")) == {"kube-root-ca.crt", "only-new"}
    assert server.objects("pvc --namespace=notes")["data"]["spec"]["storageClassName"] == "local-path"
    assert server.objects("applications")["shop"]["spec"]["syncPolicy"] == {"automated": {}}
