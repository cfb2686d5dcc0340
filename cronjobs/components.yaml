# What each pod gets. The templates make its volumes, role bindings and NetworkPolicy from this table.
#   secrets  the Secrets that it mounts, besides `setup`
#   roles    from templates/roles.yaml and volume-jobs.yaml; a pod without any has no token
#   egress   what it may connect to, besides DNS and the vaults' port; see templates/networkpolicies.yaml
# `drills` and `rehearsals` have Hetzner's write tokens, and are empty unless a scheduled job writes with them.
# The Deployment mounts `drills` only with the section `failover`, for the health checks of load balancers.
service:
  secrets: [databases, cluster, signing, nodes, targets, drills, rehearsals, service, copies]
  roles: [reader, databases, patches, lease, console-jobs]
  egress: [api, nodes, web, mail, configured, copies]
backup-databases:
  secrets: [databases]
  roles: [database-finder, restore-record, databases]
  egress: [api, configured]
backup-cluster:
  secrets: [databases, cluster, signing, nodes]
  roles: [reader, databases, sources, volume-jobs]
  egress: [api, nodes, web, configured]
copy:
  secrets: [databases, cluster, signing, copies]
  egress: [copies]
verify:
  secrets: [databases, cluster, signing, copies]
  egress: [copies]
verify-deep:
  secrets: [databases, cluster, signing, copies]
  egress: [copies, downloads]
prune:
  secrets: [databases, cluster, prune]
  egress: [web]
# A drill may take a backup during its fault, so it has the roles of one.
drills:
  secrets: [databases, cluster, signing, nodes, drills]
  roles: [reader, databases, sources, volume-jobs, faults, patches, lease, job-starter]
  egress: [api, nodes, web, configured]
# The only pod that may run on a worker. It starts only for a drill that breaks the node of the others.
drills-away:
  secrets: [databases, cluster, signing, nodes, drills]
  roles: [reader, databases, sources, volume-jobs, faults, patches, lease, reporter]
  egress: [api, nodes, web, configured]
rehearsal:
  secrets: [databases, cluster, signing, nodes, targets, rehearsals]
  roles: [reader]
  egress: [api, nodes, web, configured]
# `helm test`. It tests the roles of the other pods by having them.
check:
  secrets: [databases, cluster, signing, nodes, targets, prune, service, copies]
  roles: [reader, databases, sources, volume-jobs]
  egress: [api, nodes, web, configured, copies]
uninstall:
  secrets: [databases, cluster, signing, nodes, targets, drills, rehearsals]
  roles: [reader, databases, faults, lease, remover]
  egress: [api, nodes, web, configured]
