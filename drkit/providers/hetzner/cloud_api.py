"""A Hetzner Cloud API client on top of ``hcloud`` that retries transient errors and waits for actions.

``HetznerApi.client`` gives hcloud's models. Raw documents serve only for backups, and where the models drop a field
that drkit needs: the IPv6 address of a load balancer target, the ``assignee`` of a volume, ``deleted`` of an image.
See https://docs.hetzner.cloud/ for errors, actions and labels.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from drkit.common import progress
from drkit.common.certificate_authorities import certificate_hint, find_certificate_error
from drkit.common.errors import ProviderFailed
from drkit.common.progress import Reporter
from drkit.common.retries import (
    Backoff,
    retry,
)
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.providers import naming
from drkit.providers.hetzner.action_poller import ActionPoller

if TYPE_CHECKING:
    import hcloud
    from hcloud.actions import BoundAction


RawResource = dict[str, Any]
"""A resource as returned by the API."""

NOT_FOUND = "not_found"
NOT_UNIQUE = "uniqueness_error"
IN_USE = "resource_in_use"
SOLD_OUT = frozenset({"resource_unavailable", "placement_error"})
"""Error codes for a server type that is currently out of stock in a location."""
LIMIT_EXCEEDED = "resource_limit_exceeded"
_TRANSIENT_CODES = frozenset(
    {
        *("locked", "conflict", "rate_limit_exceeded", "timeout"),
        *("unavailable", "robot_unavailable", "server_error", "bad_gateway"),
    }
)
_TRANSIENT_STATUSES = frozenset({408, 429, *range(500, 600)})
"""For responses without an API error code, such as those of a proxy."""

_KIND_NAMES = {
    "FirewallsClient": "firewall",
    "FloatingIPsClient": "floating ip",
    "LoadBalancersClient": "load balancer",
    "NetworksClient": "network",
    "PlacementGroupsClient": "placement group",
    "PrimaryIPsClient": "primary ip",
    "SSHKeysClient": "ssh key",
    "ServersClient": "server",
    "StorageBoxesClient": "storage box",
    "VolumesClient": "volume",
}
"""The nouns by the class name of hcloud's client."""
_CREATED_BY_ACTIONS = frozenset({"server", "load balancer", "firewall"})
_PER_PAGE = 50
_ACTIONS_PER_REQUEST = 25
"""As many as fit on the one page that the API returns."""
_MAX_PAGES = 1000
_REQUEST_SECONDS = 30.0
_MAX_BACKOFF_SECONDS = 15.0
_POLLS_PER_REPORT = 15

_HINTS = {
    "unauthorized": "the token is wrong or was revoked: create one in the project (Security, API tokens)",
    "token_readonly": "creating servers needs a token with read and write permission",
    "forbidden": "creating servers needs a token with read and write permission",
    "maintenance": "Hetzner is doing maintenance: see status.hetzner.com, and continue later with --resume",
    "protected": "the resource is protected: if the change is intended, disable the protection in the project",
    "resource_locked": "Hetzner has locked the resource: contact its support",
    "deprecated_api_endpoint": "Hetzner has removed this part of its API: upgrade drkit",
    LIMIT_EXCEEDED: "ask Hetzner for a higher limit (console: Limits), or delete unused resources; then --resume",
}


class HetznerResource(Protocol):
    """Any of hcloud's bound models that has a name and labels."""

    name: str | None
    labels: dict[str, str] | None

    def delete(self) -> object: ...


_Model_co = TypeVar("_Model_co", covariant=True)


class ResourceClient(Protocol[_Model_co]):
    """hcloud's client for one kind of resource, such as ``client.servers``."""

    def get_all(self, *, name: str | None = None) -> Sequence[_Model_co]: ...

    def get_by_id(self, id: int) -> _Model_co: ...  # noqa: A002 - hcloud's signature


def find_by_name(resources: ResourceClient[_Model_co], name: str) -> _Model_co | None:
    """Return the resource with exactly this name. hcloud's ``get_by_name`` trusts the API's filter."""
    return next((resource for resource in resources.get_all(name=name) if resource.name == name), None)  # type: ignore[attr-defined]


def find_by_id(resources: ResourceClient[_Model_co], resource_id: int) -> _Model_co | None:
    """Return a resource, or None if it does not exist."""
    with IgnoredErrors(NOT_FOUND):
        return resources.get_by_id(resource_id)
    return None


def require_resource(resources: ResourceClient[_Model_co], name: str) -> _Model_co:
    """Return the named resource. Raises ``ProviderFailed`` if it no longer exists."""
    resource = find_by_name(resources, name)
    if resource is None:
        raise ProviderFailed(f"the {kind_name(resources)} {name} no longer exists", "use --resume to recreate it")
    return resource


def kind_name(resources: ResourceClient[object]) -> str:
    """Return the noun for one of the resources, such as ``load balancer``."""
    return _KIND_NAMES[type(resources).__name__]


def labels_of(resource: HetznerResource) -> dict[str, str]:
    """Return a resource's labels, which hcloud declares as optional."""
    return resource.labels or {}


def is_created_by(resource: HetznerResource, restore_id: str) -> bool:
    """Return whether this restore created the resource."""
    return labels_of(resource).get(naming.CREATED_BY) == restore_id


class HetznerApi:
    """The API of one project. Thread-safe.

    Args:
        timeout: seconds to retry transient errors and to wait for an action.
        pause: seconds between polls, and the initial delay between retries.
        storage_boxes: whether ``endpoint`` is the Storage Box API.
    """

    def __init__(
        self,
        token: str,
        endpoint: str,
        reporter: Reporter,
        *,
        timeout: float = 900.0,
        pause: float = 1.0,
        storage_boxes: bool = False,
    ) -> None:
        self.timeout = timeout
        self.pause = pause
        self.reporter = reporter
        self._token = token
        self._endpoint = endpoint
        self._storage_boxes = storage_boxes
        self._clients = threading.local()
        self._poller = ActionPoller(self._fetch_actions, pause)

    @property
    def client(self) -> hcloud.Client:
        """This thread's client: HTTP sessions are not thread-safe. Its requests raise ``ProviderFailed``."""
        client: hcloud.Client | None = getattr(self._clients, "client", None)
        if client is None:
            import hcloud  # noqa: PLC0415 - takes 0.3 s to import

            client = self._clients.client = hcloud.Client(
                self._token,
                self._endpoint,
                api_endpoint_hetzner=self._endpoint,
                application_name="drkit",
                timeout=_REQUEST_SECONDS,
            )
            # hcloud retries neither a lost connection nor a locked resource, and has no option for that.
            for transport in (client._client, client._client_hetzner):  # noqa: SLF001
                transport.request = partial(self._retry, transport.request)  # type: ignore[method-assign]
        return client

    def list_raw(self, collection: str, **params: str) -> list[RawResource]:
        """Return the unmodified documents of a collection, such as ``servers`` or ``zones/42/rrsets``."""
        path = f"/{collection}"
        key = collection.rpartition("/")[2]
        resources: list[RawResource] = []
        page: int | None = 1
        for _ in range(_MAX_PAGES):
            response = self.client.request("GET", path, params={**params, "page": page, "per_page": _PER_PAGE})
            resources += response[key]
            page = response["meta"]["pagination"]["next_page"]
            if page is None:
                return resources
        raise ProviderFailed(f"Hetzner's API has more than {_MAX_PAGES} pages of {key}")

    def create(
        self, resources: ResourceClient[Any], name: str, labels: Mapping[str, str], send: Callable[[], object]
    ) -> list[BoundAction]:
        """Call ``send`` to create a resource with this name and these labels, and return its running actions.

        If a response is lost, the retry fails because the name is taken. A resource with the same name and labels
        therefore counts as created.

        Raises:
            ProviderFailed: with code ``uniqueness_error`` if another resource has the name.
        """
        try:
            return _started_actions(send())
        except ProviderFailed as error:
            existing = find_by_name(resources, name) if error.code == NOT_UNIQUE else None
            if existing is None or existing.labels != labels:
                raise
        return existing.get_actions(status=["running"]) if kind_name(resources) in _CREATED_BY_ACTIONS else []

    def run_action(self, start: Callable[[], BoundAction], *, ignore: Iterable[str] = ()) -> None:
        """Start an action and wait for it. The error codes in ``ignore`` mean that it has already been done."""
        actions = []
        with IgnoredErrors(*ignore):
            actions.append(start())
        self.wait_for_actions(actions)

    def post_raw(self, path: str, body: Mapping[str, Any]) -> BoundAction:
        """Send a request that hcloud's models cannot express, and return the action that it starts."""
        from hcloud.actions import BoundAction  # noqa: PLC0415 - see client

        return BoundAction(self.client.actions, self.client.request("POST", path, json=dict(body))["action"])

    def delete(self, resource: HetznerResource) -> bool:
        """Delete a resource, wait for the deletion, and return whether the resource existed."""

        def attempt() -> bool:
            try:
                response = resource.delete()
            except ProviderFailed as error:
                if error.code == IN_USE:  # by a resource whose deletion may still be in progress
                    raise NotReady(error.message) from error
                if error.code == NOT_FOUND:
                    return False
                raise
            self.wait_for_actions(_started_actions(response))
            return True

        in_use = partial(ProviderFailed, code=IN_USE)
        return wait_for("a deletion", attempt, seconds=self.timeout, interval=self.pause, error=in_use)

    def wait_for_actions(self, actions: Iterable[BoundAction]) -> None:
        """Wait for actions to finish.

        Raises:
            ProviderFailed: an action timed out, or failed with the error's ``code``.
        """
        actions = list(actions)
        running = {action.id: action for action in actions if action.status == "running"}
        deadline = time.monotonic() + self.timeout
        polls = 0
        with self._poller.watching(running):
            while not (failed := [action for action in actions if action.status == "error"]) and running:
                self._poller.poll()
                actions = [self._poller.latest(action) for action in actions]
                running = {action.id: action for action in actions if action.status == "running"}
                polls += 1
                for action in list(running.values())[:1]:
                    self._report_wait(action, is_late=time.monotonic() > deadline, polls=polls)
        for action in failed:
            code, message = (action.error["code"], action.error["message"]) if action.error else ("", "no reason given")
            raise ProviderFailed(f"Hetzner: {action.command} failed: {message} ({code})", code=code)

    def _report_wait(self, action: BoundAction, *, is_late: bool, polls: int) -> None:
        if is_late:
            raise ProviderFailed(
                f"Hetzner: {action.command} is still running after {self.timeout:.0f} s ({action.progress} %)",
                "see status.hetzner.com; continue with --resume",
            )
        if polls % _POLLS_PER_REPORT == 0:
            self.reporter.note(f"Hetzner: {action.command}: {action.progress} %")

    def _fetch_actions(self, ids: Sequence[int]) -> list[BoundAction]:
        from hcloud.actions import BoundAction  # noqa: PLC0415 - see client

        if self._storage_boxes:  # that API cannot list actions by id
            return [self.client.storage_boxes.actions.get_by_id(action_id) for action_id in ids]
        batches = (ids[start : start + _ACTIONS_PER_REQUEST] for start in range(0, len(ids), _ACTIONS_PER_REQUEST))
        responses = (self.client.request("GET", "/actions", params={"id": batch}) for batch in batches)
        return [BoundAction(self.client.actions, raw) for response in responses for raw in response["actions"]]

    def wait_until(self, problem: str, condition: Callable[[], bool]) -> None:
        """Poll until ``condition`` is true. Raises ``ProviderFailed`` with ``problem`` on timeout."""
        if not poll(condition, seconds=self.timeout, interval=self.pause):
            raise ProviderFailed(f"Hetzner: {problem} after {self.timeout:.0f} s", "use --resume to keep waiting")

    def _retry(self, send: Callable[..., RawResource], method: str, url: str, **options: Any) -> RawResource:
        """Send a request, retrying with backoff while the API is busy or unreachable."""
        import requests  # noqa: PLC0415 - takes 0.3 s to import
        from hcloud import APIException  # noqa: PLC0415 - see above

        def attempt() -> RawResource:
            try:
                with progress.log_duration(logging.getLogger(__name__), f"Hetzner: {method} {url}"):
                    return send(method, url, **options)
            except APIException as error:
                refusal = _convert_api_error(error, f"{method} {url}")
                refusal.final = not _is_transient(error.code)
                raise refusal from error
            except (requests.RequestException, OSError) as error:
                failure = ProviderFailed(
                    f"Hetzner's API at {self._endpoint} does not answer: {error}",
                    certificate_hint(error) or "check your network and status.hetzner.com, then continue with --resume",
                )
                failure.final = find_certificate_error(error) is not None
                raise failure from error

        backoff = Backoff(seconds=self.timeout, first_pause=self.pause, longest_pause=_MAX_BACKOFF_SECONDS)
        return retry(attempt, lambda error: None if error.final else backoff, report=self.reporter.note)


def _started_actions(response: object) -> list[BoundAction]:
    """Return the actions in a result of hcloud, which is an action, a response with actions, or neither."""
    from hcloud.actions import BoundAction  # noqa: PLC0415 - takes 0.3 s to import

    lists = (*getattr(response, "actions", ()), *getattr(response, "next_actions", ()))
    return [item for item in (response, getattr(response, "action", None), *lists) if isinstance(item, BoundAction)]


def _is_transient(code: int | str) -> bool:
    return code in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES


def _convert_api_error(error: hcloud.APIException, request: str) -> ProviderFailed:
    """Convert an API error into a message for the user, including the limits and fields that it names."""
    details = error.details if isinstance(error.details, dict) else {}
    items = [*details.get("limits", ()), *details.get("fields", ())]
    names = ", ".join(str(item.get("name")) for item in items if isinstance(item, dict))
    suffix = f" [{names}]" if names else ""
    code = str(error.code)
    return ProviderFailed(
        f"Hetzner's API refused {request}: {error.message} ({code}){suffix}", _HINTS.get(code, ""), code=code
    )


class IgnoredErrors(AbstractContextManager[object]):
    """Suppresses API errors with these codes."""

    def __init__(self, *codes: str) -> None:
        self._codes = codes

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, ProviderFailed) and error.code in self._codes


@contextmanager
def parsing_responses() -> Iterator[None]:
    """Convert errors caused by malformed API responses within the block into ``ProviderFailed``."""
    try:
        yield
    except (KeyError, TypeError, AttributeError, IndexError) as error:
        raise ProviderFailed(f"unexpected response from Hetzner's API: {error!r}", "check $HCLOUD_ENDPOINT") from error
