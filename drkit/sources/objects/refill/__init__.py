"""The objects of a refill: those that neither Git nor the installer brings to a rebuilt cluster."""
