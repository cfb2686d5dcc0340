"""Name the data that applications keep outside the cluster: buckets, managed databases and shared file systems.

No backup covers it, so it is a risk. It is found in the pods' volumes, variables and arguments. An address
in a configuration file is not found. A variable may come from a Secret, so only a host or a bucket is ever shown.
"""

from __future__ import annotations

import ipaddress
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.views.base import api_resource
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import ServiceView
from drkit.cluster.workloads.cluster_pods import ClusterPods, expected_pods
from drkit.cluster.workloads.pod_specs import list_containers
from drkit.common.text_format import printable, shorten
from drkit.common.values import Ref
from drkit.sources.inventory.storage import ClusterStorage
from drkit.vault.points.applications import DataItem, Protection

POSTGRES = "PostgreSQL"

_MAX_NAME_LENGTH = 256
_MAX_VALUE_LENGTH = 2000
_HOST = r"\[?(?P<host>(?<=\[)[0-9A-Fa-f:]{2,39}|[A-Za-z0-9][A-Za-z0-9.-]{0,252})\]?"
"""A name, an IPv4 address, or an IPv6 address in brackets."""
_POSTGRES_SCHEMES = "postgres(?:ql)?|postgis|ecto"
_OTHER_SCHEMES = "mysql2?|mariadb|mongodb|rediss?|valkeys?|sqlserver|mssql|libsql|clickhouse|cockroachdb"

# The first pattern needs the last @, because a password may contain any character.
_DATABASE_URL = re.compile(
    rf"(?:jdbc:)?(?:{_POSTGRES_SCHEMES}|{_OTHER_SCHEMES})(?:\+\w+)?://(?:.*@)?{_HOST}(?:[:/?;,][^@]*)?"
)
_GO_MYSQL_DSN = re.compile(rf".*@tcp\({_HOST}(?::\d+)?\)/[^@]*")
_POSTGRES_SCHEME = re.compile(rf"(?:jdbc:)?(?:{_POSTGRES_SCHEMES})(?:\+\w+)?://")
_REFERENCE = re.compile(r"\$\((?P<name>[^()]{1,256})\)")
_URL_PARAMETERS = re.compile(r"[?;][\w.-]+=.*", re.DOTALL)
"""They may have a password with an @, whose end would be taken for the host."""
_DATABASE_HOST = re.compile(rf"{_HOST}(?::\d+)?")
_ENGINE = r"(?:DB|DATABASE|POSTGRES(?:QL)?|PG|MYSQL|MARIADB|MONGO|REDIS|ELASTICSEARCH|OPENSEARCH|(?<![A-Z])ES)"
_HOST_VARIABLE = re.compile(rf".*{_ENGINE}(?:_+(?:URL|CONNECTION))?_*(?:HOST|HOSTNAME|SERVER)")
_HTTP_DATABASE_VARIABLE = re.compile(r".*(?:SUPABASE|ELASTICSEARCH|OPENSEARCH|CLICKHOUSE|COUCHDB)_URL")

# The keyword format of libpq, as in "host=db dbname=shop", and that of .NET, as in "Host=db;Database=shop".
_KEYWORD_HOST = re.compile(rf"(?:^|[;\s])(?:host|server)={_HOST}(?:$|[;,:\s])", re.IGNORECASE)
_KEYWORD_DATABASE = re.compile(r"(?:^|[;\s])(?:dbname|database)=", re.IGNORECASE)
_OPTION = re.compile(r"^--?[\w.-]+=")
_BUCKET_NAME = r"(?P<bucket>(?!true$|false$)[a-z0-9][a-z0-9._-]{2,62})"
_BUCKET_URL = re.compile(rf"(?:s3://|gs://|s3:(?:https?://)?[\w.:-]+/){_BUCKET_NAME}(?:/[^@]*)?")
"""The last form is restic's, with the endpoint before the bucket."""
_BUCKET_VARIABLE = re.compile(r"(?!.*INFLUX).*(?<!BIT)BUCKET(?:_?NAME)?")
"""TOKEN_BITBUCKET has a secret, and a bucket of InfluxDB is a database."""
_ENDPOINT_VARIABLE = re.compile(r".*(?:S3|AWS|MINIO|STORAGE|BUCKET).*(?:ENDPOINT|ENDPOINT_URL|BUCKET_URL|HOST)")
_ENDPOINT = re.compile(rf"(?:https?://)?{_HOST}(?:[:/][^@]*)?")

_ENDPOINT_SLICES = api_resource("discovery.k8s.io/v1", "endpointslices", "EndpointSlice")
_SERVICE_LABEL = "kubernetes.io/service-name"

_NETWORK_VOLUMES = {
    "nfs": ("server", "path"),
    "iscsi": ("targetPortal", "iqn"),
    "cephfs": ("path",),
    "glusterfs": ("path",),
    "rbd": ("image",),
    "csi": ("source", "server", "share"),
}
"""The types that a pod can mount without a claim, each with the fields that say where the data is."""


def find_external_data(
    settings: PodSettings, storage: ClusterStorage, covered_hosts: Collection[str]
) -> dict[str, list[DataItem]]:
    """Return the data of each namespace, or raise ``SourceFailed``.

    Args:
        covered_hosts: the database servers outside the cluster that ``databases`` in ``drkit.yaml`` backs up.
    """
    found: dict[str, set[tuple[str, str]]] = defaultdict(set)

    for mount in storage.mounts:
        found[mount.workload.namespace].update(_network_volumes(mount.volume))

    for pod in _all_pods(storage):
        namespace = fields.namespace(pod)
        for container in list_containers(pod):
            variables = settings.variables(namespace, container)

            hosts = (settings.outside_host(namespace, host) for host in _database_hosts(variables))
            postgres_hosts = {url.host for url in _postgres_urls(settings, namespace, variables)}
            for host in filter(None, hosts):
                if host not in covered_hosts:
                    found[namespace].add((POSTGRES if host in postgres_hosts else "database", host))

            # A bucket of a storage server in the cluster is in that server's volume.
            endpoints = list(_endpoint_hosts(variables))
            if not endpoints or any(settings.outside_host(namespace, host) for host in endpoints):
                found[namespace].update(("bucket", name) for name in _buckets(variables))

    return {namespace: [_describe(*place) for place in sorted(places)] for namespace, places in found.items() if places}


def _network_volumes(volume: Object) -> Iterator[tuple[str, str]]:
    """Yield the type and the place of a volume on the network. A CSI driver that names none has secrets, not data."""
    for volume_type, keys in _NETWORK_VOLUMES.items():
        settings = fields.mapping(volume, volume_type, "volumeAttributes") or fields.mapping(volume, volume_type)
        if place := ":".join(str(settings[key]) for key in keys if settings.get(key)):
            yield volume_type, place


def _describe(data_type: str, name: str) -> DataItem:
    shown = printable(shorten(name, _MAX_NAME_LENGTH))
    hint = "drkit init" if data_type == POSTGRES else ""  # it offers to back the database up

    return DataItem(
        type=data_type, name=shown, protection=Protection.NOT_COVERED, reason="it is outside the cluster", hint=hint
    )


class OutsidePostgres(NamedTuple):
    """A database outside the cluster. ``url`` is as a workload has it, with its password, and is not to be trusted."""

    namespace: str
    host: str
    url: str


def find_outside_postgres(settings: PodSettings, storage: ClusterStorage) -> list[OutsidePostgres]:
    """Return each distinct URL of PostgreSQL that leads outside the cluster, or raise ``SourceFailed``."""
    found: dict[OutsidePostgres, None] = {}
    for pod in _all_pods(storage):
        namespace = fields.namespace(pod)
        for container in list_containers(pod):
            found |= dict.fromkeys(_postgres_urls(settings, namespace, settings.variables(namespace, container)))

    return list(found)


def _all_pods(storage: ClusterStorage) -> list[Object]:
    """Return the pods, and those that a CronJob or a workload without replicas would have."""
    return [*storage.pods, *(pod for workload in storage.workloads.values() for pod in expected_pods(workload))]


def _postgres_urls(settings: PodSettings, namespace: str, variables: Mapping[str, str]) -> Iterator[OutsidePostgres]:
    for value in variables.values():
        scheme = _POSTGRES_SCHEME.match(value)
        address = _DATABASE_URL.fullmatch(_URL_PARAMETERS.sub("", value))

        if scheme and address and (host := settings.outside_host(namespace, address["host"])):
            yield OutsidePostgres(namespace, host, f"postgresql://{value[scheme.end() :]}")


def _database_hosts(variables: Mapping[str, str]) -> Iterator[str]:
    for name, value in variables.items():
        patterns = [_DATABASE_URL, _GO_MYSQL_DSN]
        if _HOST_VARIABLE.fullmatch(name):
            patterns.append(_DATABASE_HOST)
        if _HTTP_DATABASE_VARIABLE.fullmatch(name):
            patterns.append(_ENDPOINT)

        matches = [pattern.fullmatch(_URL_PARAMETERS.sub("", value)) for pattern in patterns]
        if _KEYWORD_DATABASE.search(value):
            matches.append(_KEYWORD_HOST.search(value))

        if address := next(filter(None, matches), None):
            yield address["host"]


def _endpoint_hosts(variables: Mapping[str, str]) -> Iterator[str]:
    for name, value in variables.items():
        if _ENDPOINT_VARIABLE.fullmatch(name) and (address := _ENDPOINT.fullmatch(value)):
            yield address["host"]


def _buckets(variables: Mapping[str, str]) -> Iterator[str]:
    for name, value in variables.items():
        if url := _BUCKET_URL.fullmatch(value):
            yield url["bucket"]
        elif _BUCKET_VARIABLE.fullmatch(name) and re.fullmatch(_BUCKET_NAME, value):
            yield value


class PodSettings:
    """Resolves the variables and host names of pods. Each kind of object is listed only if one is needed."""

    def __init__(self, api: KubeApi, namespaces: Collection[str]) -> None:
        self.cluster = ClusterPods(api)
        self._namespaces = namespaces

    def variables(self, namespace: str, container: Object) -> dict[str, str]:
        """Return a container's environment, with the names in upper case, and the values of its arguments."""
        variables: dict[str, str] = {}
        for source in fields.items(container, "envFrom"):
            from_config_map = self._config_map(namespace, fields.text(source, "configMapRef", "name"))
            from_secret = self._secret(namespace, fields.text(source, "secretRef", "name"))

            prefix = fields.text(source, "prefix")
            variables |= {prefix + name: value for name, value in (from_config_map | from_secret).items()}

        for variable in fields.items(container, "env"):
            value = self._value(namespace, variable)
            variables[fields.text(variable, "name")] = _expand(value, variables) if "value" in variable else value

        arguments = [*fields.items(container, "command"), *fields.items(container, "args")]
        for position, argument in enumerate(arguments):
            variables[f"argument {position}"] = _OPTION.sub("", _expand(str(argument), variables))

        # The time of the patterns grows with the square of the length.
        return {
            name.upper(): value.strip()
            for name, value in variables.items()
            if len(name) <= _MAX_NAME_LENGTH and len(value) <= _MAX_VALUE_LENGTH
        }

    def outside_host(self, namespace: str, host: str) -> str:
        """Return where a host name leads if that is outside the cluster, and otherwise an empty string."""
        name, *domain = host.lower().removesuffix(".").split(".")
        if self._is_pod_of_service(namespace, domain):
            return ""

        # A namespace may be named like a top-level domain, such as app or shop.
        has_only_namespace = len(domain) == 1 and domain[0] in self._namespaces
        is_short_name = not domain and ":" not in name
        if is_short_name or has_only_namespace or "svc" in domain:
            return self._outside_target(Ref(domain[0] if domain else namespace, name))

        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return host

        is_cluster_ip = any(fields.text(service, "spec", "clusterIP") == host for service in self._services.values())
        return "" if address.is_loopback or address.is_unspecified or is_cluster_ip else host

    def _is_pod_of_service(self, namespace: str, domain: Sequence[str]) -> bool:
        """Return whether a name with this domain is like ``db-0.db`` or ``db-0.db.shop``."""
        match domain:
            case [service]:
                return Ref(namespace, service) in self._services
            case [service, other_namespace]:
                return Ref(other_namespace, service) in self._services

        return False

    def _outside_target(self, ref: Ref) -> str:
        """Return the host outside the cluster for which a Service stands: by its name, or by endpoints set by hand."""
        spec = fields.mapping(self._services.get(ref), "spec")
        if not spec or spec.get("selector"):
            return ""

        if external_name := fields.text(spec, "externalName"):
            is_in_cluster = "svc" in external_name.split(".")
            return "" if is_in_cluster else external_name

        for endpoint_slice in self.cluster.objects(_ENDPOINT_SLICES):
            service = Ref(fields.namespace(endpoint_slice), fields.labels(endpoint_slice).get(_SERVICE_LABEL, ""))
            for endpoint in fields.items(endpoint_slice, "endpoints") if service == ref else ():
                is_pod = "targetRef" in endpoint  # an operator such as Patroni sets the endpoints of its pods
                if not is_pod and endpoint.get("addresses"):
                    return str(endpoint["addresses"][0])

        return ""

    def _value(self, namespace: str, variable: Object) -> str:
        if reference := fields.mapping(variable, "valueFrom", "secretKeyRef"):
            return self._secret(namespace, fields.text(reference, "name")).get(fields.text(reference, "key"), "")
        if reference := fields.mapping(variable, "valueFrom", "configMapKeyRef"):
            return self._config_map(namespace, fields.text(reference, "name")).get(fields.text(reference, "key"), "")
        return fields.text(variable, "value")

    def _config_map(self, namespace: str, name: str) -> dict[str, str]:
        return fields.strings(self._config_maps.get(Ref(namespace, name)), "data") if name else {}

    def _secret(self, namespace: str, name: str) -> dict[str, str]:
        if not name:
            return {}

        secret = SecretView.of(self._secrets.get(Ref(namespace, name)))
        return {key: secret.decode(key).decode(errors="replace") for key in secret.data}

    @cached_property
    def _config_maps(self) -> dict[Ref, Object]:
        return _by_ref(self.cluster.objects(ConfigMapView.resource))

    @cached_property
    def _secrets(self) -> dict[Ref, Object]:
        return _by_ref(self.cluster.objects(SecretView.resource))

    @cached_property
    def _services(self) -> dict[Ref, Object]:
        return _by_ref(self.cluster.objects(ServiceView.resource))


def _expand(value: str, earlier: Mapping[str, str]) -> str:
    """Replace each ``$(NAME)`` with an earlier variable, as the kubelet does. What is too long to be used stays."""

    def replacement(reference: re.Match[str]) -> str:
        text = earlier.get(reference["name"], reference[0])
        return text if len(text) <= _MAX_VALUE_LENGTH else reference[0]

    return _REFERENCE.sub(replacement, value) if len(value) <= _MAX_VALUE_LENGTH else value


def _by_ref(objects: list[Object]) -> dict[Ref, Object]:
    return {Ref(*fields.namespaced_name(obj)): obj for obj in objects}
