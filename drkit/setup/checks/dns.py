"""The check of the section ``dns``: its credentials see each record that a rebuild may have to change."""

from __future__ import annotations

from functools import partial

from drkit.common.check_runner import CheckSpec, passed, warning
from drkit.common.errors import ProviderFailed
from drkit.common.findings import Finding
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.setup.checks.hetzner import NewestTopology
from drkit.target.traffic.accounts import DnsAccounts
from drkit.target.traffic.model import recorded_traffic

_SECONDS = 120.0
_NAMES_SHOWN = 10


def dns_checks(config: Config) -> list[CheckSpec]:
    """Return the check, or none if no account is configured. It reads the newest topology from a vault."""
    if not config.dns:
        return []

    action = partial(_check_records, config)
    return [CheckSpec("DNS records", action, timeout=_SECONDS, timeout_exit_code=ProviderFailed.exit_code)]


def _check_records(config: Config) -> Finding:
    accounts = DnsAccounts(config)
    zones = join_truncated(accounts.zone_names(), _NAMES_SHOWN) or "no zone"

    topology, problems = NewestTopology(config).get()
    if problems:
        return warning("; ".join(problems), "fix the vault first")

    names = [name for name in recorded_traffic(topology).names if name.is_at_account and name.direct_entrances]
    if not names:
        return passed(f"the credentials see {zones}; the newest backup has no record there that would change")

    records = sorted({name.record for name in names})
    missing = [record for record in records if not (accounts.find(record, "A") or accounts.find(record, "AAAA"))]
    if missing:
        return warning(f"deleted since the newest backup: {join_truncated(missing, _NAMES_SHOWN)}", "drkit backup")

    accounts.require_access(name for name in names if not name.has_external_dns)
    return passed(f"the credentials see {join_truncated(records, _NAMES_SHOWN)}")
