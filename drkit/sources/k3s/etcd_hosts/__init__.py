"""The machines of an external etcd: what a backup takes from them, and how a restore sets new ones up."""
