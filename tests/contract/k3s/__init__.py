"""The k3s behavior that drkit relies on, tested against the lab's stand-in or a real k3s binary."""
