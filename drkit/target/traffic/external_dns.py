"""Which DNS records the cluster's external-dns owns. A rebuild leaves those to it, because it would revert a change.

external-dns changes a record only if a TXT record beside it has its owner id. drkit applies the same rule.
Source: https://kubernetes-sigs.github.io/external-dns/latest/docs/registry/txt/
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import zip_longest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.target.traffic.routes import HostRoute

_VARIABLE_PREFIX = "EXTERNAL_DNS_"
_TYPE_PLACEHOLDER = "%{record_type}"
_SOURCE_OF_KIND = {
    "Ingress": "ingress",
    "Service": "service",
    "DNSEndpoint": "crd",
    "HTTPRoute": "gateway-httproute",
    "GRPCRoute": "gateway-grpcroute",
    "TLSRoute": "gateway-tlsroute",
    "IngressRoute": "traefik-proxy",
    "IngressRouteTCP": "traefik-proxy",
}


@dataclass(frozen=True, kw_only=True)
class ExternalDns:
    """The options of an instance of external-dns."""

    owner_id: str
    prefix: str
    suffix: str
    wildcard_replacement: str
    default_targets: tuple[str, ...]
    sources: frozenset[str]

    def watches(self, route: HostRoute) -> bool:
        """Return whether it reads objects of a route's kind."""
        kind, _, _name = route.subject.partition(" ")
        return _SOURCE_OF_KIND.get(kind) in self.sources

    def owns(self, record: str, read_texts: Callable[[str], Iterable[str]]) -> bool:
        """Return whether it manages a DNS name. ``read_texts`` returns the values of a name's TXT records."""
        marks = {"heritage=external-dns", f"external-dns/owner={self.owner_id}"}
        texts = (text for name in self._registry_names(record) for text in read_texts(name))
        return any(marks <= set(text.strip('"').split(",")) for text in texts)

    def _registry_names(self, record: str) -> Iterator[str]:
        """Yield the possible names of the TXT record. Before version 0.12, it did not include the record's type."""
        label, _, domain = record.partition(".")
        if label == "*":
            label = self.wildcard_replacement or label

        has_placeholder = _TYPE_PLACEHOLDER in self.prefix + self.suffix
        for record_type in ("a", "cname", "aaaa", ""):
            typed_label = f"{record_type}-{label}" if record_type and not has_placeholder else label
            yield f"{self.prefix}{typed_label}{self.suffix}.{domain}".replace(_TYPE_PLACEHOLDER, record_type).lower()


def find_external_dns(pods: Iterable[Object]) -> list[ExternalDns]:
    """Return the instances in these pods that may update records. Their two required options identify them."""
    instances = []
    for pod in pods:
        for container in fields.items(pod, "spec", "containers"):
            options = _read_options(container)
            is_external_dns = {"source", "provider"} <= options.keys()
            updates_records = options.get("policy") != "create-only" and options.get("dry-run", "false") == "false"
            if is_external_dns and updates_records:
                instances.append(_from_options(options))

    return list(dict.fromkeys(instances))


def _from_options(options: dict[str, str]) -> ExternalDns:
    return ExternalDns(
        owner_id=options.get("txt-owner-id", "default"),
        prefix=options.get("txt-prefix", ""),
        suffix=options.get("txt-suffix", ""),
        wildcard_replacement=options.get("txt-wildcard-replacement", ""),
        default_targets=tuple(options.get("default-targets", "").split()),
        sources=frozenset(options["source"].split()),
    )


def _read_options(container: Object) -> dict[str, str]:
    """Return the last value of each option, given as ``--name=VALUE``, as ``--name VALUE``, or as a variable.

    ``source`` has all its values, separated by white space.
    """
    options = {}
    for variable in fields.items(container, "env"):
        name = fields.text(variable, "name")
        if name.startswith(_VARIABLE_PREFIX):
            option = name.removeprefix(_VARIABLE_PREFIX).lower().replace("_", "-")
            options[option] = fields.text(variable, "value")

    words = [str(word) for word in (*fields.items(container, "command"), *fields.items(container, "args"))]
    for word, next_word in zip_longest(words, words[1:], fillvalue=""):
        if word.startswith("--"):
            option, equals_sign, value = word.removeprefix("--").partition("=")
            options[option] = value if equals_sign else next_word

    if sources := " ".join(fields.flag_values(words, "source")):
        options["source"] = sources

    return options
