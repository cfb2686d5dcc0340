"""k3s on the lab's nodes: the stand-in, its build, and support for real releases."""
