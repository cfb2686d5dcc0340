"""Providers of servers, networks, load balancers and DNS: Hetzner Cloud and existing SSH hosts."""
