"""What connects the nodes: WireGuard and Tailscale."""
