"""Recreating a CloudNativePG cluster as a clone of a recovered PostgreSQL server.

Before a rebuild, drkit may have replayed the cluster's WAL in a scratch server on this machine, and saved its files.
That server has no network, so the files go to a *donor*: a temporary pod with the cluster's own image, in the cluster's
namespace. ``bootstrap.pg_basebackup`` then clones the donor. If the donor cannot use the files, the cluster is created
empty, and later steps load the same data from dumps, which rebuilds all indexes.
"""

from __future__ import annotations

import base64
import os
import shlex
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from drkit.cluster.cnpg import CONTAINER
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import REQUIRED_LABEL, KubeClient, Object, get_if_exists, list_if_served
from drkit.cluster.sql.session import StatementFailed
from drkit.common.errors import KubeRefused, SourceFailed
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.k3s.restore.stale_objects import CLUSTERS, SECRETS
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import GlobalsDetails, ServerFiles
from drkit.sources.postgres.restore import cnpg_recreate
from drkit.sources.postgres.restore.cnpg_spec import ReplacementCluster
from drkit.steps.base import StepCall

_EXTERNAL_CLUSTER = "drkit-recovered"
_DONOR_LABEL = "drkit.dev/recovered"
_START_SECONDS = 600.0
_MIN_CLONE_BYTES_PER_SECOND = 5 * 1024**2
_BLOCK_BYTES = 256 * 1024
_DEFAULT_UID_AND_GID = 26
"""CloudNativePG's default for the user ``postgres``."""
_DONOR_SCRIPT = """until [ -e /controller/complete ]; do sleep 0.5; done
cd /controller && mkdir -p run && chmod 700 data && touch data/postgresql.auto.conf || exit
printf '%s\\n' 'local all all trust' 'hostssl replication,postgres streaming_replica all cert' >hba
postgres -D /controller/data -k /controller/run -h '*' --config_file=/dev/null --ident_file=/dev/null \\
  --hba_file=/controller/hba --autovacuum=off --max_logical_replication_workers=0 --max_prepared_transactions=200 \\
  --min_wal_size=2GB --max_wal_size=2GB \\
  --ssl=on --ssl_cert_file=/tls/tls.crt --ssl_key_file=/tls/tls.key --ssl_ca_file=/tls/ca.crt
exit $?
"""
"""Waits for the upload, and starts PostgreSQL.

The last line keeps the shell as PID 1. In that place, PostgreSQL would inherit the orphans of ``pods/exec``, and take
each killed one for a crashed backend.
"""
_UPLOAD_SCRIPT = """[ "$(uname -m)" = {architecture} ] || {{ echo "the node has another architecture" >&2; exit 1; }}
cd /controller && mkdir data && head -c {size} | tar -xiC data && touch complete || exit
for second in $(seq 300); do pg_isready -qh /controller/run && exit; sleep 1; done; exit 1"""
_CHANGED_COLLATIONS = """
select datcollate::text from pg_database where datcollversion <> pg_database_collation_actual_version(oid)
union select collname::text from pg_collation where collversion <> pg_collation_actual_version(oid)
  and oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass)"""


class _CertificateSecrets(NamedTuple):
    """The names of the Secrets with a Cluster's certificates."""

    server_tls: str
    server_ca: str
    client_ca: str
    replication_tls: str


class _DonorCollections(NamedTuple):
    """The API paths under which the donor has one object each, in the order of their removal."""

    pods: str
    services: str
    policies: str


def create_or_clone(api: KubeClient, call: StepCall, cluster: Ref, replacement: ReplacementCluster | None) -> bool:
    """Create the Cluster, from recovered files if the step's source has any. Return whether it is a clone.

    Args:
        replacement: the manifest of an empty Cluster. With None, it is read from the ConfigMap that
            ``cnpg_recreate.remove_old_cluster`` has written.
    """
    restore_id = call.context.restore_id
    physical = GlobalsDetails.of(call.source).physical if call.step.source else ServerFiles()
    if not physical.file or call.step.is_only_for(call.context.request.give_up, call.context.plan):
        cnpg_recreate.create_cluster(api, cluster, restore_id, replacement)
        return False

    path = CLUSTERS.object_path(cluster.namespace, cluster.name)
    replacement = replacement or cnpg_recreate.read_replacement(api, cluster, restore_id)
    existing = get_if_exists(api, path)

    is_created = existing is not None and cnpg_recreate.is_created_by(existing, restore_id)
    if replacement is not None and not is_created:
        try:
            _start_donor(api, cluster, replacement.cluster["spec"], physical)
            replacement = cloning_replacement(cluster, replacement)
        except (SourceFailed, StatementFailed) as error:  # SourceFailed includes the errors of the Kubernetes API
            _remove_donor(api, cluster)
            call.warn(f"{cluster} is loaded from dumps of the recovered server instead of being cloned: {error}")

    clone_seconds = Path(physical.file).stat().st_size / _MIN_CLONE_BYTES_PER_SECOND
    seconds = cnpg_recreate.PRIMARY_TIMEOUT_SECONDS + clone_seconds
    try:
        cnpg_recreate.create_cluster(api, cluster, restore_id, replacement, seconds=seconds)
    except KubeRefused:
        if get_if_exists(api, path) is None:  # the restore may continue without this Cluster
            _remove_donor(api, cluster)
        raise
    _remove_donor(api, cluster)

    # An earlier attempt may have created the Cluster, so only its manifest shows how.
    is_clone = fields.text(api.get(path), "spec", "bootstrap", "pg_basebackup", "source") == _EXTERNAL_CLUSTER
    if is_clone:
        call.note(f"{cluster} is an exact clone of the recovered server")
    return is_clone


def cloning_replacement(cluster: Ref, replacement: ReplacementCluster) -> ReplacementCluster:
    """Return the replacement with ``bootstrap.pg_basebackup`` instead of ``initdb``."""
    spec = replacement.cluster["spec"]
    secret_names = _certificate_secrets(cluster, spec)
    application = {key: spec["bootstrap"]["initdb"][key] for key in ("database", "owner", "secret")}

    login = {"host": _donor_name(cluster), "user": "streaming_replica", "dbname": "postgres", "sslmode": "verify-ca"}
    external = {
        "name": _EXTERNAL_CLUSTER,
        "connectionParameters": login,
        "sslKey": {"name": secret_names.replication_tls, "key": "tls.key"},
        "sslCert": {"name": secret_names.replication_tls, "key": "tls.crt"},
        "sslRootCert": {"name": secret_names.server_ca, "key": "ca.crt"},
    }

    spec = {
        **spec,
        "bootstrap": {"pg_basebackup": {"source": _EXTERNAL_CLUSTER, **application}},
        "externalClusters": [external],
    }
    return replace(replacement, cluster={**replacement.cluster, "spec": spec})


def _donor_name(cluster: Ref) -> str:
    return f"{cluster.name}-recovered"


def _certificate_secrets(cluster: Ref, spec: Object) -> _CertificateSecrets:
    configured = fields.mapping(spec, "certificates")
    return _CertificateSecrets(
        server_tls=fields.text(configured, "serverTLSSecret") or f"{cluster.name}-server",
        server_ca=fields.text(configured, "serverCASecret") or f"{cluster.name}-ca",
        client_ca=fields.text(configured, "clientCASecret") or f"{cluster.name}-ca",
        replication_tls=fields.text(configured, "replicationTLSSecret") or f"{cluster.name}-replication",
    )


def _donor_collections(cluster: Ref) -> _DonorCollections:
    return _DonorCollections(
        pods=f"/api/v1/namespaces/{cluster.namespace}/pods",
        services=f"/api/v1/namespaces/{cluster.namespace}/services",
        policies=f"/apis/networking.k8s.io/v1/namespaces/{cluster.namespace}/networkpolicies",
    )


def _create_donor(api: KubeClient, cluster: Ref, spec: Object, image: str) -> None:
    collections = _donor_collections(cluster)
    labels = {_DONOR_LABEL: cluster.name}
    metadata = {"name": _donor_name(cluster), "namespace": cluster.namespace, "labels": labels}

    def manifest(version: str, kind: str, body: Object) -> Object:
        return {"apiVersion": version, "kind": kind, "metadata": metadata, "spec": body}

    # The policy permits only incoming connections. It comes first, so that the pod never runs without it.
    policy = {"podSelector": {"matchLabels": labels}, "policyTypes": ["Ingress", "Egress"], "ingress": [{}]}
    api.create(collections.policies, manifest("networking.k8s.io/v1", "NetworkPolicy", policy))

    api.create(collections.services, manifest("v1", "Service", {"selector": labels, "ports": [{"port": 5432}]}))

    pod = manifest("v1", "Pod", _donor_pod_spec(cluster, spec, image))
    pod["metadata"] = {**metadata, "labels": {**labels, REQUIRED_LABEL: "true"}}
    api.create(collections.pods, pod)


def _donor_pod_spec(cluster: Ref, spec: Object, image: str) -> Object:
    """Return the spec of a pod with the image, the user, the nodes and the certificates of the Cluster."""
    container = {
        "name": CONTAINER,
        "image": spec.get("imageName") or image,
        "imagePullPolicy": spec.get("imagePullPolicy", "IfNotPresent"),
        "command": ["sh", "-c", _DONOR_SCRIPT],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in ("controller", "tls")],
    }

    user = spec.get("postgresUID", _DEFAULT_UID_AND_GID)
    group = spec.get("postgresGID", _DEFAULT_UID_AND_GID)
    identity = {"runAsUser": user, "runAsGroup": group, "fsGroup": group, "runAsNonRoot": True}

    secret_names = _certificate_secrets(cluster, spec)
    certificates = [
        _project_secret(secret_names.server_tls, "tls.crt", "tls.key"),
        _project_secret(secret_names.client_ca, "ca.crt"),
    ]

    return {
        "automountServiceAccountToken": False,
        "imagePullSecrets": fields.items(spec, "imagePullSecrets"),
        "nodeSelector": fields.mapping(spec, "affinity", "nodeSelector"),
        "tolerations": fields.items(spec, "affinity", "tolerations"),
        "securityContext": {**identity, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [
            {"name": "controller", "emptyDir": {}},
            {"name": "tls", "projected": {"defaultMode": 0o640, "sources": certificates}},
        ],
    }


def _project_secret(name: str, *keys: str) -> Object:
    return {"secret": {"name": name, "items": [{"key": key, "path": key} for key in keys]}}


def _remove_donor(api: KubeClient, cluster: Ref) -> None:
    """Delete the donor's objects, but no object of the user's that has the same name."""
    for collection in _donor_collections(cluster):
        path = f"{collection}/{_donor_name(cluster)}"
        if fields.text(get_if_exists(api, path), "metadata", "labels", _DONOR_LABEL):
            api.delete(path, grace=0)


def _start_donor(api: KubeClient, cluster: Ref, spec: Object, physical: ServerFiles) -> None:
    """Start the donor pod, or raise ``SourceFailed`` if a clone would be wrong or would hang."""
    _remove_donor(api, cluster)
    collections = _donor_collections(cluster)
    name = _donor_name(cluster)

    policies = list_if_served(api, collections.policies)
    if any("Egress" in fields.items(policy, "spec", "policyTypes") for policy in policies):
        raise SourceFailed("a network policy restricts outgoing connections in its namespace")

    for secret in set(_certificate_secrets(cluster, spec)):
        _require_valid_certificate(api.get(SECRETS.object_path(cluster.namespace, secret)))

    def is_running() -> bool:
        return fields.text(api.get(f"{collections.pods}/{name}"), "status", "phase") == "Running"

    _create_donor(api, cluster, spec, physical.image)
    if not poll(is_running, seconds=_START_SECONDS, interval=1.0):
        raise SourceFailed(f"the pod {name} did not start")

    _upload_files(api, cluster, physical)
    _require_same_collations(DatabaseInPod(api, cluster.namespace, name, "template1"))


def _upload_files(api: KubeClient, cluster: Ref, physical: ServerFiles) -> None:
    """Unpack the files in the donor, and wait until its PostgreSQL server accepts connections."""
    file = Path(physical.file)
    script = _UPLOAD_SCRIPT.format(architecture=shlex.quote(physical.architecture), size=file.stat().st_size)

    with api.execute(cluster.namespace, _donor_name(cluster), CONTAINER, ["sh", "-c", script], stdin=True) as remote:
        with file.open("rb") as content:
            while block := content.read(_BLOCK_BYTES):
                remote.write(block)

        while os.read(remote.fileno(), _BLOCK_BYTES):
            pass
        remote.finish()


def _require_same_collations(server: DatabaseInPod) -> None:
    """Refuse an image that may sort text differently than the original did, which would corrupt indexes."""
    with closing(server.connect()) as session:
        databases = [database for database, is_open in session.execute(LIST_DATABASES) if is_open]

    for database in databases:
        with closing(server.with_database(database).connect()) as session:
            if changed := session.execute(_CHANGED_COLLATIONS).fetchone():
                (collation,) = changed
                raise SourceFailed(f"the image has another version of the collation {collation}")


def _require_valid_certificate(secret: Object) -> None:
    from cryptography import x509  # noqa: PLC0415 - slow import

    text = fields.text(secret, "data", "tls.crt") or fields.text(secret, "data", "ca.crt")
    with suppress(ValueError):
        certificate = x509.load_pem_x509_certificate(base64.b64decode(text))
        if certificate.not_valid_after_utc > datetime.now(UTC):
            return

    raise SourceFailed(f"the certificate in the Secret {secret['metadata']['name']} is invalid or has expired")
