"""drkit inside the cluster: what the pods of the Helm chart run, and how a machine outside reaches them."""
