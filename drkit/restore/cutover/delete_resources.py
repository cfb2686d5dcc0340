"""Deleting what a restore has created at its provider, and reverting what it has changed there and in DNS."""

from collections.abc import Sequence

from drkit.config.model import Config
from drkit.restore.cutover.update_dns import revert_records
from drkit.steps.results import OldDnsRecord, StepResult
from drkit.target.providers.base import Provider, ResourceResult


class DeletedResources(StepResult):
    """What was done with each resource."""

    resources: tuple[ResourceResult, ...] = ()


def delete_resources(
    config: Config, provider: Provider, restore_id: str, old_records: Sequence[OldDnsRecord] = ()
) -> tuple[ResourceResult, ...]:
    """Delete the resources of a restore. Idempotent."""
    # DNS comes first: the provider gives the addresses of deleted machines to other customers.
    reverted = revert_records(config, old_records if config.dns else ())

    return (*reverted, *provider.destroy(restore_id))
