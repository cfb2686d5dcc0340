"""Providers of machines, networks, load balancers and DNS: Hetzner Cloud, and existing machines over SSH."""
