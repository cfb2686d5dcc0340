"""The site of the tests for volumes, and the routes between its node and its vault."""

from tests.support.volume_fixtures import node_host, over_ssh, proxy, relayed, site

__all__ = ["node_host", "over_ssh", "proxy", "relayed", "site"]
