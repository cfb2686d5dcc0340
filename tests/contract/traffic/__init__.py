"""Public names, against the stand-ins for Cloudflare and Hetzner."""
