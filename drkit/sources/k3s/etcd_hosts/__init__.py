"""The machines of an external etcd: what a backup takes from them, and the files that new ones get."""
