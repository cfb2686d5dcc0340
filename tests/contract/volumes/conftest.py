"""The site of the tests for volumes, and the routes between its node and its vault."""

from tests.support.volume_fixtures import direct, node_host, over_ssh, proxy, relayed, site

__all__ = ["direct", "node_host", "over_ssh", "proxy", "relayed", "site"]
