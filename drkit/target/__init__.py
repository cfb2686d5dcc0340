"""The cluster that a restore builds or fills: its machines, its API, its gate, its isolation and its traffic."""
