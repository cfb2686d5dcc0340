"""Unit tests of ``drkit.sources.k3s.etcd_hosts``."""
