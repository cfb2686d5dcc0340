"""A Hetzner Cloud API client on top of ``hcloud`` that retries transient errors and waits for actions.

Most requests that change something return an *action*, a task that Hetzner finishes in the background. A request is
also retried if only its response was lost, so it may arrive twice. An error such as "already exists" or "not found" can
therefore mean success: see ``HetznerApi.create`` and ``IgnoredErrors``.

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
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from drkit.common import progress
from drkit.common.certificate_authorities import certificate_hint, find_certificate_error
from drkit.common.errors import ProviderFailed
from drkit.common.progress import Reporter
from drkit.common.retries import Backoff, retry
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.target.providers import naming
from drkit.target.providers.hetzner.action_poller import ActionPoller

if TYPE_CHECKING:
    import hcloud
    from hcloud.actions import BoundAction


_log = logging.getLogger(__name__)

_is_hurried = ContextVar("is_hurried", default=False)

RawResource = dict[str, Any]
"""A resource as returned by the API."""

# Error codes of the API, as in ProviderFailed.code.
NOT_FOUND = "not_found"
NOT_UNIQUE = "uniqueness_error"
IN_USE = "resource_in_use"
SOLD_OUT = frozenset({"resource_unavailable", "placement_error"})
"""Error codes for a server type that is currently out of stock in a location."""
LIMIT_EXCEEDED = "resource_limit_exceeded"

_TRANSIENT_CODES = frozenset(
    {
        "locked",
        "conflict",
        "rate_limit_exceeded",
        "timeout",
        "unavailable",
        "robot_unavailable",
        "server_error",
        "bad_gateway",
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
"""The kinds of resources whose creation may continue after the response."""

_PER_PAGE = 50
_ACTIONS_PER_REQUEST = 25
"""As many as fit on the one page that the API returns."""
_MAX_PAGES = 1000
_REQUEST_SECONDS = 30.0
_MAX_BACKOFF_SECONDS = 15.0
_HURRIED_RETRY_PAUSES = 10
_HURRIED_ACTION_SECONDS = 60.0
_POLLS_PER_REPORT = 15
"""The progress of a running action is shown after this many polls."""

_HINTS = {
    "unauthorized": (
        "the token is wrong or was revoked: create one in the project (Security, API tokens),"
        " and put it into the file that drkit.yaml names for it"
    ),
    "token_readonly": "creating Hetzner servers needs a token with read and write permission",
    "forbidden": "creating Hetzner servers needs a token with read and write permission",
    "maintenance": "Hetzner is doing maintenance: see status.hetzner.com",
    "protected": "the resource is protected: if the change is intended, disable the protection in the project",
    "resource_locked": "Hetzner has locked the resource: contact its support",
    "deprecated_api_endpoint": "Hetzner has removed this part of its API: upgrade drkit",
    LIMIT_EXCEEDED: "ask Hetzner for a higher limit (console: Limits), delete unused resources,"
    " or set the target's token to one of another account",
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
    """Return the resource with exactly this name, or None. hcloud's ``get_by_name`` would trust the API's filter."""
    for resource in resources.get_all(name=name):
        if resource.name == name:  # type: ignore[attr-defined]
            return resource

    return None


def find_by_id(resources: ResourceClient[_Model_co], resource_id: int) -> _Model_co | None:
    """Return a resource, or None if it does not exist."""
    with IgnoredErrors(NOT_FOUND):
        return resources.get_by_id(resource_id)

    return None


def require_resource(resources: ResourceClient[_Model_co], name: str) -> _Model_co:
    """Return a resource that the restore has created or adopted before.

    Raises:
        ProviderFailed: the resource no longer exists.
    """
    resource = find_by_name(resources, name)
    if resource is None:
        raise ProviderFailed(f"the {kind_name(resources)} {name} no longer exists")

    return resource


def kind_name(resources: ResourceClient[object]) -> str:
    """Return the noun for one of the resources, such as ``load balancer``."""
    return _KIND_NAMES[type(resources).__name__]


def id_of(resource: Any) -> int:
    """Return a resource's id, which hcloud declares as optional."""
    return int(resource.id)


def labels_of(resource: HetznerResource) -> dict[str, str]:
    """Return a resource's labels, which hcloud declares as optional."""
    return resource.labels or {}


def is_created_by(resource: HetznerResource, restore_id: str) -> bool:
    """Return whether this restore created the resource."""
    return labels_of(resource).get(naming.CREATED_BY) == restore_id


class HetznerApi:
    """The API of one project. Thread-safe.

    Args:
        timeout: seconds to retry transient errors and to wait for an action. With 0, drkit repeats no failed request.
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
            client = self._create_client()
            self._clients.client = client

        return client

    def list_raw(self, collection: str, **params: str) -> list[RawResource]:
        """Return the unmodified documents on all pages of a collection, such as ``servers`` or ``zones/42/rrsets``.

        Args:
            params: the API's filters, such as ``label_selector``.

        Raises:
            ProviderFailed: a request failed, or the pages do not end.
        """
        path = f"/{collection}"
        key = collection.rsplit("/", maxsplit=1)[-1]  # a response lists the documents under the last part of the path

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
            if error.code != NOT_UNIQUE:
                raise

            existing = find_by_name(resources, name)
            if existing is None or existing.labels != labels:
                raise

        kind = kind_name(resources)
        _log.info("%s %s counts as created: it exists with the requested labels", kind, name)
        return existing.get_actions(status=["running"]) if kind in _CREATED_BY_ACTIONS else []

    def run_action(self, start: Callable[[], BoundAction], *, ignore: Iterable[str] = ()) -> None:
        """Start an action and wait for it.

        Args:
            ignore: the error codes with which the API refuses to start the action because its work is already done.
        """
        actions = []
        with IgnoredErrors(*ignore):
            actions.append(start())

        self.wait_for_actions(actions)

    def post_raw(self, path: str, body: Mapping[str, Any]) -> BoundAction:
        """Send a request that hcloud's models cannot express, and return the action that it starts."""
        from hcloud.actions import BoundAction  # noqa: PLC0415 - takes 0.3 s to import

        response = self.client.request("POST", path, json=dict(body))
        return BoundAction(self.client.actions, response["action"])

    def delete(self, resource: HetznerResource) -> bool:
        """Delete a resource, wait for the deletion, and return whether the resource existed.

        Raises:
            ProviderFailed: the deletion failed, or the resource is still in use after the timeout.
        """

        def attempt() -> bool:
            try:
                response = resource.delete()
            except ProviderFailed as error:
                if error.code == IN_USE:
                    # The deletion of the resource that uses this one may still be in progress.
                    raise NotReady(error.message) from error
                if error.code == NOT_FOUND:
                    return False
                raise

            self.wait_for_actions(_started_actions(response))
            return True

        still_in_use = partial(ProviderFailed, code=IN_USE)
        return wait_for("a deletion", attempt, seconds=self.timeout, interval=self.pause, error=still_in_use)

    def wait_for_actions(self, actions: Iterable[BoundAction]) -> None:
        """Wait until all actions have finished, or one has failed.

        Raises:
            ProviderFailed: an action timed out, or failed with the error's ``code``.
        """
        actions = list(actions)
        running = _with_status(actions, "running")
        seconds = min(self.timeout, _HURRIED_ACTION_SECONDS) if _is_hurried.get() else self.timeout
        started = time.monotonic()
        polls = 0

        with self._poller.watching(action.id for action in running):
            while running and not _with_status(actions, "error"):
                self._poller.poll()
                polls += 1

                actions = [self._poller.latest(action) for action in actions]
                running = _with_status(actions, "running")
                if running:
                    self._check_progress(running[0], started=started, seconds=seconds, polls=polls)

        if failed := _with_status(actions, "error"):
            raise _convert_failed_action(failed[0])

    def wait_until(self, problem: str, condition: Callable[[], bool]) -> None:
        """Poll until ``condition`` is true.

        Raises:
            ProviderFailed: the timeout has passed. The message states ``problem``, such as "k3s-w1 is not running".
        """
        if not poll(condition, seconds=self.timeout, interval=self.pause):
            raise ProviderFailed(f"Hetzner: {problem} after {self.timeout:.0f} s", "see status.hetzner.com")

    def _check_progress(self, action: BoundAction, *, started: float, seconds: float, polls: int) -> None:
        """Give up on a running action after ``seconds``. Until then, show its progress from time to time."""
        if time.monotonic() > started + seconds:
            raise ProviderFailed(
                f"Hetzner: {action.command} is still running after {seconds:.0f} s ({action.progress} %)",
                "see status.hetzner.com",
            )

        if polls % _POLLS_PER_REPORT == 0:
            self.reporter.note(f"Hetzner: {action.command}: {action.progress} %")

    def _fetch_actions(self, ids: Sequence[int]) -> list[BoundAction]:
        from hcloud.actions import BoundAction  # noqa: PLC0415 - takes 0.3 s to import

        if self._storage_boxes:  # that API cannot list actions by id
            return [self.client.storage_boxes.actions.get_by_id(action_id) for action_id in ids]

        actions: list[BoundAction] = []
        for start in range(0, len(ids), _ACTIONS_PER_REQUEST):
            batch = ids[start : start + _ACTIONS_PER_REQUEST]
            response = self.client.request("GET", "/actions", params={"id": batch})
            actions.extend(BoundAction(self.client.actions, document) for document in response["actions"])

        return actions

    def _create_client(self) -> hcloud.Client:
        import hcloud  # noqa: PLC0415 - takes 0.3 s to import

        client = hcloud.Client(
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

    def _retry(self, send: Callable[..., RawResource], method: str, url: str, **options: Any) -> RawResource:
        """Send a request, retrying with backoff while the API is busy or unreachable.

        Every request of ``client`` passes through here. An error that is marked as ``final`` is raised without a retry.
        """
        import requests  # noqa: PLC0415 - takes 0.3 s to import
        from hcloud import APIException  # noqa: PLC0415 - see above

        def attempt() -> RawResource:
            try:
                with progress.log_duration(_log, f"Hetzner: {method} {url}"):
                    return send(method, url, **options)
            except APIException as error:
                refusal = _convert_api_error(error, f"{method} {url}")
                refusal.final = not _is_transient(error.code)
                raise refusal from error
            except (requests.RequestException, OSError) as error:
                failure = ProviderFailed(
                    f"Hetzner's API at {self._endpoint} does not answer: {error}",
                    certificate_hint(error) or "check your network and status.hetzner.com",
                )
                failure.final = find_certificate_error(error) is not None
                raise failure from error

        seconds = min(self.timeout, _HURRIED_RETRY_PAUSES * self.pause) if _is_hurried.get() else self.timeout
        backoff = Backoff(seconds=seconds, first_pause=self.pause, longest_pause=_MAX_BACKOFF_SECONDS)
        return retry(attempt, lambda error: None if error.final else backoff, report=self.reporter.note)


def _started_actions(response: object) -> list[BoundAction]:
    """Return the actions in a result of hcloud, which is an action, a response with actions, or neither."""
    from hcloud.actions import BoundAction  # noqa: PLC0415 - takes 0.3 s to import

    candidates = [
        response,
        getattr(response, "action", None),
        *getattr(response, "actions", ()),
        *getattr(response, "next_actions", ()),
    ]
    return [candidate for candidate in candidates if isinstance(candidate, BoundAction)]


def _with_status(actions: Iterable[BoundAction], status: str) -> list[BoundAction]:
    return [action for action in actions if action.status == status]


def _is_transient(code: int | str) -> bool:
    return code in _TRANSIENT_STATUSES or code in _TRANSIENT_CODES


def _convert_failed_action(action: BoundAction) -> ProviderFailed:
    code = action.error["code"] if action.error else ""
    reason = action.error["message"] if action.error else "no reason given"
    return ProviderFailed(f"Hetzner: {action.command} failed: {reason} ({code})", code=code)


def _convert_api_error(error: hcloud.APIException, request: str) -> ProviderFailed:
    """Convert an API error into a message for the user, including the limits and fields that it names."""
    code = str(error.code)
    message = f"Hetzner's API refused {request}: {error.message} ({code})"

    details = error.details if isinstance(error.details, dict) else {}
    causes = [*details.get("limits", ()), *details.get("fields", ())]
    names = ", ".join(str(cause.get("name")) for cause in causes if isinstance(cause, dict))
    if names:
        message += f" [{names}]"

    return ProviderFailed(message, _HINTS.get(code, ""), code=code)


class IgnoredErrors(AbstractContextManager[object]):
    """Suppresses API errors with these codes."""

    def __init__(self, *codes: str) -> None:
        self._codes = codes

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, ProviderFailed) and error.code in self._codes


@contextmanager
def hurried() -> Iterator[None]:
    """Give up early on this thread's requests and actions, because they concern a server that may never respond."""
    token = _is_hurried.set(True)
    try:
        yield
    finally:
        _is_hurried.reset(token)


@contextmanager
def parsing_responses() -> Iterator[None]:
    """Convert errors caused by malformed API responses within the block into ``ProviderFailed``."""
    try:
        yield
    except (KeyError, TypeError, AttributeError, IndexError) as error:
        raise ProviderFailed(f"unexpected response from Hetzner's API: {error!r}", "check $HCLOUD_ENDPOINT") from error
