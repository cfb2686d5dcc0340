"""The Hetzner Cloud provider and Storage Box API."""
