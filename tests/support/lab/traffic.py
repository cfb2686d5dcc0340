"""The lab's DNS server and load balancer, as clients see them."""

from __future__ import annotations
