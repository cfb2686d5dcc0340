"""The process that answers the console's requests. It has drkit's keys, and ends when it is idle."""

from __future__ import annotations

import time
from concurrent.futures import Future
from typing import Any

from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.progress import unexpected_error
from drkit.web.console_request import ConsoleCall, ConsoleRequest
from drkit.web.known_requests import KNOWN_REQUESTS
from drkit.web.mailbox import Mailbox
from drkit.web.pages.jobs import has_running_jobs

_IDLE_SECONDS = 120.0
_POLL_SECONDS = 0.05
_SLOW_THREADS = 3


def answer_requests(mailbox: Mailbox, call: ConsoleCall) -> None:
    """Answer requests until none has arrived for two minutes. One that needs no vault never waits for one."""
    running: dict[str, Future[None]] = {}
    last_active = time.monotonic()
    with process.thread_pool(_SLOW_THREADS, "vaults") as slow, process.thread_pool(1, "records") as quick:
        while time.monotonic() - last_active < _IDLE_SECONDS:
            mailbox.show_life()
            running = {name: future for name, future in running.items() if not future.done()}
            for request in mailbox.waiting(KNOWN_REQUESTS):
                if request.file_name not in running:
                    running[request.file_name] = (slow if request.activity else quick).submit(
                        answer_request, mailbox, request, call
                    )
            if running or has_running_jobs():
                last_active = time.monotonic()
            process.pause(_POLL_SECONDS)
    mailbox.prune()


def answer_request(mailbox: Mailbox, request: ConsoleRequest[Any], call: ConsoleCall) -> None:
    """Deliver the result of a request, or its error."""
    try:
        mailbox.deliver(request, request.answer(call))
    except Exception as error:  # noqa: BLE001 - the page shows it, and the other requests continue
        if not process.is_stopping():  # otherwise the next worker answers
            mailbox.deliver_error(request, error if isinstance(error, DrkitError) else unexpected_error(error))
