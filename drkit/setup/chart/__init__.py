"""What the Helm chart needs before it is installed: its values, its Secrets, and its image on the nodes."""
