"""The web console. It is split into two processes, so that the one which talks to browsers can do no harm.

::

    browser ── server/ ── requests/ ──> worker.py ── vaults, cluster, records
              (confined) <── answers/ ──  (has the keys)

The *web process* (``server/``) has no key. For each page it leaves typed requests in the ``Mailbox``, and at once
renders the last answers that it finds there. While a request is waiting, the browser keeps reloading the page.

The *worker* answers the requests. The scheduler, or else ``drkit web``, starts it when one is waiting.

Each file in ``pages/`` declares requests, and the code that answers them. ``known_requests.py`` lists all that a web
process under an attacker's control could request.
"""
