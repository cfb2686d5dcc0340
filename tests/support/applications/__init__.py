"""Third-party applications that judge a restore through their own API.

``application.py`` has the protocol. ``as_process.py`` runs any application that follows it.
Nothing is downloaded or built before a test starts one.
"""

from tests.support.applications.application import Application
from tests.support.applications.gitea import Gitea
from tests.support.applications.miniflux import Miniflux
from tests.support.applications.prometheus import Prometheus
from tests.support.applications.synapse import Synapse

APPLICATIONS: tuple[Application, ...] = (Miniflux(), Synapse(), Prometheus(), Gitea())
