"""Drills measure failovers, and hardening shortens them."""
