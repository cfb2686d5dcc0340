# What `drkit init --kubernetes` writes for a cluster of three k3s servers, with WAL archiving, a patch and drills added.
# The pods read each secret from the chart's Secrets, not from these files.
cluster:
  name: docfast
  kubeconfig: ~/.kube/config
  ssh: {user: root, key: docfast.node-key}
  servers: [{name: k3s-mgr, address: 192.0.2.1}]
  token: {file: docfast.read-token}
vaults:
  cluster:
    url: ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s/cluster
    passphrase: {file: cluster.passphrase}
    ssh: {key: cluster.ssh-key, prune_key: cluster.prune-key, space_key: vaults.space-key, known_hosts: known_hosts}
  databases:
    url: ssh://u1-sub1@u1-sub1.example.invalid:23/./k3s/databases
    passphrase: {file: databases.passphrase}
    ssh: {key: databases.ssh-key, prune_key: databases.prune-key, space_key: vaults.space-key, known_hosts: known_hosts}
databases:
  - {cnpg: postgres/main-db, continuous: true}
patches:
  - {apiVersion: apps/v1, kind: Deployment, metadata: {name: coredns, namespace: kube-system}, spec: {replicas: 3}}
health:
  - {url: "https://docfast.example.org/health"}
drills:
  allow: [worker-down, worker-with-primary-down, control-plane-down]
  provider: hetzner
  token: {file: hcloud.token}
  watchdog: k3s-mgr
schedule:
  drills: "30 6 * * *"
notify:
  urls: [{file: docfast.notify-url}]
  ping: {backup: {file: docfast.ping-url}}
targets:
  new-cluster: {provider: hetzner, token: {file: hcloud.token}}
kubernetes:
  namespace: drkit
