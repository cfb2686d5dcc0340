"""Read and change DNS records at Cloudflare, and at the other providers of octoDNS (https://octodns.readthedocs.io).

octoDNS is made to synchronize a complete zone with a file. drkit never lets it compare zones. It passes a plan with one
change, so that no other record is touched. Hetzner's zones are in ``hetzner/dns_records.py``.
"""

from __future__ import annotations

import logging
import os
import pkgutil
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, TypeVar

from drkit.common.errors import ConfigurationError, DrkitError, ProviderFailed
from drkit.common.redaction import mask_credentials
from drkit.common.retries import RESTART_SECONDS, is_transient_status, retry, while_unreachable
from drkit.common.waiting import run_within
from drkit.config import secrets
from drkit.config.dns_section import CLOUDFLARE, DnsAccount
from drkit.target.providers.base import DnsRecordSet

T = TypeVar("T")

CLOUDFLARE_ENDPOINT_VARIABLE = "CLOUDFLARE_BASE_URL"
"""Overrides the address of the API, as it does for Cloudflare's own libraries."""

_CLOUDFLARE_ENDPOINT = "https://api.cloudflare.com/client/v4"
_CLOUDFLARE_CLASS = "octodns_cloudflare.CloudflareProvider"
_CLOUDFLARE_OPTIONS = {
    "pagerules": False,  # reading them needs another permission
    "min_ttl": 1,  # the default would raise a short TTL to 120 s
    "retry_count": 0,  # it would pause for five minutes, in silence
}
_CLOUDFLARE_HINT = (
    'create a token from the template "Edit zone DNS" at https://dash.cloudflare.com/profile/api-tokens, '
    "and name it in the section dns of drkit.yaml"
)
_UNUSED_RECORD_ID = "0" * 32

_KIND_BY_TYPE = {"A": "A", "AAAA": "AAAA", "CNAME": "CNAME", "ALIAS": "CNAME", "TXT": "TXT"}
"""octoDNS calls a CNAME at the apex of a zone ALIAS."""
_DEFAULT_TTL = 300
_CALL_SECONDS = 120.0

_log = logging.getLogger(__name__)


def open_zones(account: DnsAccount, *, seconds: float = _CALL_SECONDS) -> DnsZones:
    """Read the account's secrets, and return its zones. No request is sent yet.

    Args:
        seconds: the limit for one attempt to read a zone or to change a record set.

    Raises:
        ConfigurationError: a secret cannot be read, or the provider's package is not installed.
    """
    class_name = account.provider
    options: dict[str, object] = dict(account.options)
    if account.provider == CLOUDFLARE:
        class_name = _CLOUDFLARE_CLASS
        endpoint = os.environ.get(CLOUDFLARE_ENDPOINT_VARIABLE) or _CLOUDFLARE_ENDPOINT
        options = {**_CLOUDFLARE_OPTIONS, "api_url": endpoint, **options}

    if account.token is not None:
        options["token"] = secrets.fetch(account.token, "dns.token")
    for name, secret in account.secret_options.items():
        options[name] = secrets.fetch(secret, f"dns.secret_options.{name}")

    return DnsZones(account, _load_class(class_name), options, seconds)


class DnsZones:
    """The zones that one credential can see. Names are fully qualified, in lower case and without a trailing dot.

    All calls raise:
        ProviderFailed: the provider rejects the credential or the request, or stays unreachable.
        ConfigurationError: the account's options do not fit the provider.
    """

    def __init__(self, account: DnsAccount, client_class: Any, options: dict[str, object], seconds: float) -> None:
        self._account = account
        self._client_class = client_class
        self._options = options
        self._seconds = seconds
        self._zone_names: list[str] | None = None
        self._writable_zones: set[str] = set()
        self._records_by_zone: dict[str, tuple[DnsRecordSet, ...]] = {}

    def zone_names(self) -> list[str]:
        """Return the zones that the account names, or else all that its credential sees."""
        if self._zone_names is None:
            listed = self._account.zones or self._call("list the zones", _list_zones)
            self._zone_names = [_normalize(zone) for zone in listed]

        return self._zone_names

    def records(self, name: str) -> tuple[DnsRecordSet, ...] | None:
        """Return all A, AAAA, CNAME and TXT sets of the most specific zone that contains ``name``.

        A zone is read only once, until ``replace`` is called. TXT values have no quotes. Cloudflare's automatic TTL
        is None.

        Returns:
            None if the credential sees no such zone.
        """
        zone_name = self._find_zone(name)
        if zone_name is None:
            return None

        if zone_name not in self._records_by_zone:
            zone = self._call(f"read the zone {zone_name}", lambda client: _read_zone(client, zone_name))
            self._records_by_zone[zone_name] = tuple(_record_sets(zone))

        return self._records_by_zone[zone_name]

    def replace(self, record: DnsRecordSet) -> None:
        """Give a record set these values, or delete it if there are none. The call can be interrupted and repeated.

        An existing set keeps its TTL, proxy flag, comment and tags. A missing one gets the TTL and flag of ``record``.
        Cloudflare changes records in place, so the name resolves all the time. octoDNS has one comment and one list
        of tags for a set: those of its first record.
        """
        zone_name = self._require_zone(record.name)
        self._records_by_zone.pop(zone_name, None)

        action = f"change the {record.kind} record of {record.name}"
        self._call(action, lambda client: _replace(self._new_client(), client, zone_name, record))

    def require_write_access(self, name: str) -> None:
        """Refuse a credential that cannot see the zone of ``name``, or is known to be read-only. Changes nothing.

        Only Cloudflare shows without a change that a credential is read-only.
        """
        zone_name = self._require_zone(name)
        if self._account.provider == CLOUDFLARE and zone_name not in self._writable_zones:
            self._call(f"change records in {zone_name}", lambda client: _delete_unused_record(client, zone_name))
            self._writable_zones.add(zone_name)

    def _require_zone(self, name: str) -> str:
        zone_name = self._find_zone(name)
        if zone_name is None:
            raise ProviderFailed(
                f"the credential for {self._account.provider} sees no zone for {name}",
                "give it access to that zone",
            )
        return zone_name

    def _find_zone(self, name: str) -> str | None:
        containing = [zone for zone in self.zone_names() if f".{_normalize(name)}".endswith(f".{zone}")]
        return max(containing, key=len, default=None)

    def _call(self, action: str, work: Callable[[Any], T]) -> T:
        """Return the result of ``work``. Each attempt gets a new client, because clients cache what they have read."""
        failure = f"cannot {action} at {self._account.provider}"

        def attempt() -> T:
            try:
                # Some providers send their requests without a timeout.
                results = run_within(self._seconds, {action: lambda: work(self._new_client())})
            except DrkitError:
                raise
            except Exception as error:  # the errors of the providers have no common base class
                raise self._explain(failure, error) from error

            if not results:
                raise ProviderFailed(f"{failure}: no answer within {self._seconds:g} s", "try again later")
            return results[action]

        _log.debug("asking %s to %s", self._account.provider, action)
        return retry(attempt, while_unreachable(RESTART_SECONDS))

    def _new_client(self) -> Any:
        try:
            client = self._client_class("drkit", **self._options)
        except TypeError as error:
            raise ConfigurationError(
                f"dns: the options do not fit {self._account.provider}: {error}",
                "the provider's page at https://github.com/octodns lists them",
            ) from error

        # They warn of each unusual record in the zone, and would print that past drkit's masking.
        for logger in (client.log, logging.getLogger("Record"), logging.getLogger("Zone")):
            logger.setLevel(logging.CRITICAL)

        return client

    def _explain(self, failure: str, error: Exception) -> ProviderFailed:
        message = f"{failure}: {mask_credentials(_reason(error))}"

        if _is_transient(error):
            unreachable = ProviderFailed(message, "check the network and the provider's status page, then try again")
            unreachable.transient = True
            return unreachable

        if self._account.provider == CLOUDFLARE:
            return ProviderFailed(message, f"if the token is wrong or misses a permission, {_CLOUDFLARE_HINT}")
        return ProviderFailed(message, "check the credential and the options in the section dns of drkit.yaml")


def _load_class(name: str) -> Any:
    try:
        return pkgutil.resolve_name(name)
    except (ImportError, AttributeError) as error:
        module, _, _ = name.partition(".")
        package = module.replace("_", "-")
        raise ConfigurationError(
            f"dns: the provider {name} cannot be loaded: {error}",
            f"check its name, and install the package {package} into drkit's Python environment",
        ) from error


def _list_zones(client: Any) -> list[str]:
    if not hasattr(client, "list_zones"):
        raise ConfigurationError(f"dns: {type(client).__name__} cannot list its zones", "name them in the key zones")
    return list(client.list_zones())


def _read_zone(client: Any, zone_name: str, *, as_target: bool = False) -> Any:
    from octodns.zone import Zone  # noqa: PLC0415 - slow to import

    zone = Zone(f"{zone_name}.", sub_zones=[])
    client.populate(zone, target=as_target, lenient=True)
    return zone


def _record_sets(zone: Any) -> dict[DnsRecordSet, Any]:
    """Return the zone's sets of the kinds that drkit uses, each with the octoDNS record that it describes."""
    sets = {}
    for record in sorted(zone.records):
        kind = _KIND_BY_TYPE.get(record._type)  # noqa: SLF001 - public, despite its name
        if kind is None:
            continue

        if kind == "CNAME":
            values = [_normalize(record.value)]
        else:
            values = [value.replace("\\;", ";") for value in record.values]

        flags = record.octodns.get(CLOUDFLARE, {})
        ttl = None if flags.get("auto-ttl") else record.ttl
        proxied = flags.get("proxied", False)
        sets[DnsRecordSet(_normalize(record.fqdn), kind, tuple(values), ttl, proxied=proxied)] = record

    return sets


def _replace(reader: Any, client: Any, zone_name: str, wanted: DnsRecordSet) -> None:
    """Apply the change with ``client``. The zone comes from ``reader``, because a client caches its first reading."""
    from octodns.provider.plan import Plan  # noqa: PLC0415 - slow to import

    zone = _read_zone(reader, zone_name)
    # A provider may create the zone of a plan. It returns no records for one that does not exist.
    if not zone.records and f"{zone_name}." not in _list_zones(client):
        raise ConfigurationError(f"dns: the zone {zone_name} does not exist", "correct the key zones")

    change = _plan_change(zone, wanted)
    if change is None:
        _log.info("leaving the %s record of %s: it is up to date", wanted.kind, wanted.name)
        return

    changed_zone = zone.copy()
    changed_zone.apply([change])

    # A provider that writes the complete zone each time reports it as empty, and would drop what the plan omits.
    base = _read_zone(client, zone_name, as_target=True)
    changes = [change] if base.records else base.changes(changed_zone, client)
    client.apply(Plan(base, changed_zone, changes, exists=True))


def _plan_change(zone: Any, wanted: DnsRecordSet) -> Any:
    """Return the octoDNS change that gives a set the values of ``wanted``, or None if it has them."""
    from octodns.record import Create, Delete, Update  # noqa: PLC0415 - slow to import

    records = {(found.name, found.kind): record for found, record in _record_sets(zone).items()}
    existing = records.get((_normalize(wanted.name), wanted.kind))

    if not wanted.values:
        return None if existing is None else Delete(existing)
    if existing is None:
        return Create(_new_record(zone, wanted))

    if {"dynamic", "geo"} & existing.data.keys():
        raise ProviderFailed(
            f"cannot change {wanted.name}: its {wanted.kind} record has routing rules with addresses of their own",
            "change the record by hand at your DNS provider",
        )

    changed = existing.copy(**_value_fields(wanted))
    return None if changed.data == existing.data else Update(existing, changed)


def _new_record(zone: Any, wanted: DnsRecordSet) -> Any:
    from octodns.record import Record  # noqa: PLC0415 - slow to import

    relative_name = zone.hostname_from_fqdn(_normalize(wanted.name))
    is_apex_alias = wanted.kind == "CNAME" and not relative_name

    fields = {
        "type": "ALIAS" if is_apex_alias else wanted.kind,
        "ttl": wanted.ttl or _DEFAULT_TTL,
        "octodns": {CLOUDFLARE: {"proxied": wanted.proxied, "auto-ttl": wanted.ttl is None}},
        **_value_fields(wanted),
    }
    return Record.new(zone, relative_name, fields, lenient=True)


def _value_fields(record: DnsRecordSet) -> dict[str, object]:
    if record.kind == "CNAME":
        (canonical_name,) = record.values
        return {"value": f"{_normalize(canonical_name)}."}

    return {"values": [value.replace(";", "\\;") for value in record.values]}


def _delete_unused_record(client: Any, zone_name: str) -> None:
    """Ask Cloudflare to delete a record that does not exist. It checks the permission before it looks for that."""
    from requests import HTTPError  # noqa: PLC0415 - slow to import

    zone_id = client.zones[f"{zone_name}."]["id"]
    try:
        client._request("DELETE", f"/zones/{zone_id}/dns_records/{_UNUSED_RECORD_ID}")  # noqa: SLF001 - a plan cannot name an id
    except HTTPError as error:
        if _http_status(error) != HTTPStatus.NOT_FOUND:
            raise


def _is_transient(error: Exception) -> bool:
    import requests  # noqa: PLC0415 - slow to import
    from octodns_cloudflare import Cloudflare5xxError, CloudflareRateLimitError  # noqa: PLC0415 - slow to import

    status = _http_status(error)
    if status is not None:
        return is_transient_status(status)

    is_unreachable = isinstance(error, ConnectionError | TimeoutError | requests.ConnectionError | requests.Timeout)
    return is_unreachable or isinstance(error, Cloudflare5xxError | CloudflareRateLimitError)


def _http_status(error: Exception) -> int | None:
    response = getattr(error, "response", None)
    return getattr(response, "status_code", None)


def _reason(error: BaseException) -> str:
    """Return an error's text. For a failed connection that is the system's reason, which requests wraps three times."""
    cause = error
    while cause.__context__ is not None:
        cause = cause.__context__

    if isinstance(cause, OSError) and cause.strerror and cause.filename is None:
        return cause.strerror
    return str(error) or type(error).__name__


def _normalize(name: str) -> str:
    return name.rstrip(".").lower()
