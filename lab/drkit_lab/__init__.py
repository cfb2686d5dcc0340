"""A k3s cluster in containers for rehearsals, with stand-ins for Hetzner Cloud and a Storage Box."""
