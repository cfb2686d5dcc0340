"""Git as a second state: recording what Flux and Argo CD have applied, and pausing them around a restore."""
