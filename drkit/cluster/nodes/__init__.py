"""Run programs and transfer files on a cluster's nodes."""
